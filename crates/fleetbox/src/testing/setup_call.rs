//! Lets `#[fleetbox::test]` call a setup function whose signature the macro cannot see.
//!
//! Through these traits, the compiler infers whether the function takes each VM by value or by reference, and whether
//! it is `async`. They are not meant for use outside the macro's expansion and `Setup`.
#![expect(missing_docs, reason = "only `__private` has these")]

use super::Outcome;
use super::runtime::TestRuntime;
use super::time_limit::BodyLimit;
use crate::api::cluster::Cluster;
use crate::api::vm::Vm;
use crate::base::error::Result;

#[diagnostic::on_unimplemented(
    message = "a setup cannot take `{Self}` where its test takes `{M}`",
    note = "a setup must take the same VMs as its test, by value or by reference"
)]
pub trait SetupArgument<'a, M> {
    fn of(machine: &'a M) -> Self;
}

impl<'a, M> SetupArgument<'a, M> for &'a M {
    fn of(machine: &'a M) -> Self {
        machine
    }
}

impl SetupArgument<'_, Self> for Vm {
    fn of(machine: &Self) -> Self {
        machine.clone()
    }
}

impl SetupArgument<'_, Self> for Cluster {
    fn of(machine: &Self) -> Self {
        machine.clone()
    }
}

/// The runtime and deadline for one call of a setup function.
pub struct SetupCall<'a> {
    pub(super) runtime: &'a TestRuntime,
    pub(super) limit: &'a BodyLimit,
}

/// The result of a setup function, or `None` if it timed out.
pub type SetupEnd = Option<Result<(), String>>;

// Without `IS_ASYNC`, the two blanket implementations would overlap. Only one applies to a given return type, so the
// compiler infers the parameter.
#[diagnostic::on_unimplemented(
    message = "a setup cannot return `{Self}`",
    note = "return `()`, or `Result<(), E>` with `E: Debug`"
)]
pub trait SetupReturn<const IS_ASYNC: bool> {
    fn finish(self, call: &SetupCall<'_>) -> SetupEnd;
}

impl<T: Outcome> SetupReturn<false> for T {
    fn finish(self, call: &SetupCall<'_>) -> SetupEnd {
        // A blocking function cannot be cancelled, and has already returned. If it did so after the deadline, that
        // counts as a timeout, whatever its result.
        call.limit.left().map(|_| self.failure().map_or(Ok(()), Err))
    }
}

impl<F: Future<Output: Outcome>> SetupReturn<true> for F {
    fn finish(self, call: &SetupCall<'_>) -> SetupEnd {
        call.runtime.within(call.limit, self).map(|outcome| outcome.failure().map_or(Ok(()), Err))
    }
}
