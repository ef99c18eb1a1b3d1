//! The macOS stand-in for `sys/linux/namespace.rs`. It reports that namespaces are unavailable, so the holder runs
//! without them, in a process group that its warden kills.

use std::io;

use crate::sys::process::StepError;

pub(crate) fn is_usable() -> bool {
    false
}

pub(crate) fn enter() -> Result<(), StepError> {
    let source = io::ErrorKind::Unsupported.into();
    Err(StepError { step: "create namespaces on macOS", limit: None, source })
}
