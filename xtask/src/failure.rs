//! The error type of all tasks. It is only a message, because errors here are printed and never matched on.

use std::fmt;
use std::path::Path;

/// The result of a task, or of one of its steps.
pub(crate) type Outcome<T> = Result<T, Failure>;

/// Why a task failed.
#[derive(Debug)]
pub(crate) struct Failure(String);

impl Failure {
    /// The message should read naturally after "error: ".
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self(message.into())
    }

    /// Adds a line that says how to fix the problem.
    pub(crate) fn hint(mut self, hint: impl fmt::Display) -> Self {
        self.0 = format!("{}\nhint: {hint}", self.0);
        self
    }

    /// Returns a function for `map_err` that puts `message` first, and the original error below it as the cause.
    pub(crate) fn context<E: fmt::Display>(message: impl Into<String>) -> impl FnOnce(E) -> Self {
        let message = message.into();
        move |cause| Self(format!("{message}\ncause: {cause}"))
    }

    /// Like [`Self::context`], with the message "cannot ACTION PATH".
    pub(crate) fn io(action: &str, path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        Self::context(format!("cannot {action} {}", path.display()))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<fleetbox::Error> for Failure {
    fn from(error: fleetbox::Error) -> Self {
        Self(error.report())
    }
}
