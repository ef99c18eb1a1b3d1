//! Owns the error type of the chores: a message for the person who runs them.

use std::fmt;
use std::path::Path;

/// The result of a chore.
pub(crate) type Outcome<T> = Result<T, Failure>;

/// Why a chore failed.
#[derive(Debug)]
pub(crate) struct Failure(String);

impl Failure {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self(message.into())
    }

    /// Adds a hint with the fix.
    pub(crate) fn hint(mut self, hint: impl fmt::Display) -> Self {
        self.0 = format!("{}\nhint: {hint}", self.0);
        self
    }

    /// For `map_err`: the message, which reads on after "error: ", and the cause below it.
    pub(crate) fn context<E: fmt::Display>(message: impl Into<String>) -> impl FnOnce(E) -> Self {
        let message = message.into();
        move |cause| Self(format!("{message}\ncause: {cause}"))
    }

    /// For `map_err`: describes an I/O error by the action and the path.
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
