//! Owns calling a setup whose signature the attribute cannot see. The compiler infers whether it takes each VM by value
//! or by reference, and whether it is `async`. Only the attribute's expansion may use this.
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

/// One run of a setup.
pub struct SetupCall<'a> {
    pub(super) driver: &'a TestRuntime,
    pub(super) limit: &'a BodyLimit,
}

/// Why a setup has failed, if it has; `None` if it took too long.
pub type SetupEnd = Option<Result<(), String>>;

#[diagnostic::on_unimplemented(
    message = "a setup cannot return `{Self}`",
    note = "return `()`, or `Result<(), E>` with `E: Debug`"
)]
pub trait SetupReturn<const IS_ASYNC: bool> {
    fn finish(self, call: &SetupCall<'_>) -> SetupEnd;
}

impl<T: Outcome> SetupReturn<false> for T {
    fn finish(self, call: &SetupCall<'_>) -> SetupEnd {
        call.limit.left().map(|_| self.failure().map_or(Ok(()), Err))
    }
}

impl<F: Future<Output: Outcome>> SetupReturn<true> for F {
    fn finish(self, call: &SetupCall<'_>) -> SetupEnd {
        call.driver.within(call.limit, self).map(|outcome| outcome.failure().map_or(Ok(()), Err))
    }
}
