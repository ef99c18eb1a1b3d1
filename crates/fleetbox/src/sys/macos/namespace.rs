//! Owns saying that macOS has no namespaces. A holder then lives without them.

use std::io;

use crate::sys::process::StepError;

pub(crate) fn is_usable() -> bool {
    false
}

pub(crate) fn enter() -> Result<(), StepError> {
    let source = io::ErrorKind::Unsupported.into();
    Err(StepError { step: "create namespaces on macOS", limit: None, source })
}
