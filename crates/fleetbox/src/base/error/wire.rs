//! Owns the serialized form of an [`Error`].

use serde::{Deserialize, Serialize};

use super::{Error, ErrorKind, FailedBoot, Result, TextCause};
use crate::base::outcome::output::Output;

/// An [`Error`] on the wire.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct WireError {
    pub kind: String,
    pub message: String,
    pub vm: Option<String>,
    pub hint: Option<String>,
    pub detail: Option<String>,
    /// A holder of another version refuses a caller without this field.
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
            of_ended_machine: error.is_of_ended_machine(),
            cause: std::error::Error::source(error).map(TextCause::copy_of),
            output: error.output().cloned().map(Box::new),
            boot: error.inner.boot.clone(),
        }
    }
}

impl From<WireError> for Error {
    fn from(wire: WireError) -> Self {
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
            error = error.of_ended_machine();
        }
        (error.inner.output, error.inner.boot) = (wire.output.map(|output| *output), wire.boot);
        match wire.cause {
            Some(cause) => error.source(cause),
            None => error,
        }
    }
}

/// Preserves the kind, cause messages, hint and all details. Only the same fleetbox release is guaranteed to
/// deserialize the result.
impl Serialize for Error {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        WireError::from(self).serialize(to)
    }
}

impl<'de> Deserialize<'de> for Error {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        WireError::deserialize(from).map(Self::from)
    }
}
