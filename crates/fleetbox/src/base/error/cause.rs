//! Copies an error's chain of causes as plain data, and finds the errno in such a chain.
//!
//! A copy is needed when the original error cannot be kept: when it is sent to another process, or when it becomes the
//! cause of a larger failure. The copy keeps each cause's message and errno, so that a caller can still recognize a
//! condition such as a full disk without searching the text.

use std::error::Error as StdError;
use std::{fmt, io};

use serde::{Deserialize, Serialize};

/// One link in a copied chain of causes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TextCause {
    text: String,
    /// The errno, if this cause was an operating system error.
    #[serde(default)]
    os_error: Option<i32>,
    #[serde(default)]
    source: Option<Box<TextCause>>,
}

impl TextCause {
    /// Copies an error and, recursively, its causes.
    pub(crate) fn copy_of(cause: &(dyn StdError + 'static)) -> Self {
        let source = cause.source().map(|source| Box::new(Self::copy_of(source)));
        Self { text: cause.to_string(), os_error: own_os_error(cause), source }
    }
}

impl fmt::Display for TextCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl StdError for TextCause {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.source.as_deref().map(|source| source as _)
    }
}

/// The errno of the first operating system error in the chain that starts at `cause`.
pub(super) fn os_error(mut cause: &(dyn StdError + 'static)) -> Option<i32> {
    loop {
        match own_os_error(cause) {
            Some(errno) => return Some(errno),
            None => cause = cause.source()?,
        }
    }
}

/// The errno of this error itself, ignoring its causes. It may be an original `io::Error`, or a copy of one.
fn own_os_error(cause: &(dyn StdError + 'static)) -> Option<i32> {
    if let Some(copy) = cause.downcast_ref::<TextCause>() {
        return copy.os_error;
    }
    cause.downcast_ref::<io::Error>()?.raw_os_error()
}
