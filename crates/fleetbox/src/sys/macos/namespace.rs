//! The macOS stand-in for `sys/linux/namespace.rs`. It reports that namespaces are unavailable, so the holder (the
//! background process that runs a cluster's VMs and network) runs without them. It gets a process group instead, which
//! its parent process, the warden, kills when the holder exits.

use std::io;

use crate::sys::process::StepError;

pub(crate) fn is_usable() -> bool {
    false
}

pub(crate) fn enter() -> Result<(), StepError> {
    let source = io::ErrorKind::Unsupported.into();
    Err(StepError { step: "create namespaces on macOS", limit: None, source })
}
