//! Serializes an [`Error`], so that it can reach the caller from another process: a holder, which runs a cluster's VMs,
//! or fleetbox on a remote host.
//!
//! An error's source is a trait object, which cannot be serialized. So the error is first converted to a [`WireError`],
//! which contains only plain data.

use serde::{Deserialize, Serialize};

use super::{Error, ErrorKind, FailedBoot, Result, TextCause};
use crate::base::outcome::output::Output;

/// The serialized form of an [`Error`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct WireError {
    /// The kind's stable name. It is a string so that a kind from a newer release can still be parsed.
    pub kind: String,
    pub message: String,
    pub vm: Option<String>,
    pub hint: Option<String>,
    pub detail: Option<String>,
    /// Whether the request failed because its VM had run and then stopped. The field is optional because a holder of
    /// another protocol version omits it from the error with which it rejects the caller.
    #[serde(default)]
    pub of_ended_machine: bool,
    pub cause: Option<TextCause>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    output: Option<Box<Output>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    boot: Option<Box<FailedBoot>>,
}

impl From<&Error> for WireError {
    fn from(error: &Error) -> Self {
        Self {
            kind: error.kind().as_str().to_owned(),
            message: error.message().to_owned(),
            vm: error.vm_name().map(str::to_owned),
            hint: error.hint_text().map(str::to_owned),
            detail: error.detail_text().map(str::to_owned),
            of_ended_machine: error.is_about_stopped_vm(),
            cause: std::error::Error::source(error).map(TextCause::copy_of),
            output: error.output().cloned().map(Box::new),
            boot: error.inner.boot.clone(),
        }
    }
}

impl From<WireError> for Error {
    fn from(wire: WireError) -> Self {
        // The text comes from another process, so pass it through the builder methods, which escape it.
        let mut error = Error::new(ErrorKind::from_word(&wire.kind), wire.message);
        if let Some(vm) = wire.vm {
            error = error.vm(vm);
        }
        if let Some(hint) = wire.hint {
            error = error.hint(hint);
        }
        if let Some(detail) = wire.detail {
            error = error.detail(detail);
        }
        if wire.of_ended_machine {
            error = error.about_stopped_vm();
        }
        if let Some(cause) = wire.cause {
            error = error.source(cause);
        }
        // These two contain raw bytes, which must stay intact. A cause is escaped later, by `Error::causes`.
        error.inner.output = wire.output.map(|output| *output);
        error.inner.boot = wire.boot;
        error
    }
}

/// Preserves the kind, cause messages, hint and all details. Only the same fleetbox release is guaranteed to
/// deserialize the result.
impl Serialize for Error {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        WireError::from(self).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Error {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        WireError::deserialize(deserializer).map(Self::from)
    }
}
