//! Owns the return types of tests. It must not run tests.

use std::fmt::Debug;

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
