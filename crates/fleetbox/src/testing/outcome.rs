//! The types that a test or setup can return, and how they become failure messages.

use std::fmt::Debug;

use crate::base::error::Error;

/// The return type of a test: `()` or `Result<(), E>`.
///
/// ```
/// fn accepts<T: fleetbox::testing::Outcome>() {}
/// accepts::<()>();
/// accepts::<fleetbox::Result<()>>();
/// accepts::<Result<(), Box<dyn std::error::Error>>>();
/// ```
#[diagnostic::on_unimplemented(
    message = "a fleetbox test or setup cannot return `{Self}`",
    label = "unsupported return type",
    note = "return `()`, or `Result<(), E>` with `E: Debug`"
)]
pub trait Outcome {
    /// The value that a skipped test returns.
    fn skipped() -> Self;
    /// Returns the failure message, or `None` if the test passed.
    fn failure(&self) -> Option<String>;
}

impl Outcome for () {
    fn skipped() -> Self {}

    fn failure(&self) -> Option<String> {
        None
    }
}

impl<E: Debug> Outcome for Result<(), E> {
    fn skipped() -> Self {
        Ok(())
    }

    fn failure(&self) -> Option<String> {
        self.as_ref().err().map(|error| format!("{error:?}"))
    }
}

/// An error whose `Debug` form, which a failed test shows, is only its text.
pub struct FailureText(pub String);

impl Debug for FailureText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<Error> for FailureText {
    fn from(error: Error) -> Self {
        Self(error.report())
    }
}
