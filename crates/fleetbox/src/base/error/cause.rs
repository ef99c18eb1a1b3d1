//! Owns causes of which only the text is kept, and the number of the operating system's error among them: those of an
//! error in another process, and of an error that became the cause of another. It must not know how they are transferred.

use std::error::Error as StdError;
use std::{fmt, io};

use serde::{Deserialize, Serialize};

/// One cause, and the cause of that.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TextCause {
    text: String,
    /// The number of the operating system's error (errno(3)).
    #[serde(default)]
    os_error: Option<i32>,
    #[serde(default)]
    source: Option<Box<TextCause>>,
}

impl TextCause {
    /// Copies the text, the number and the causes of an error.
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

/// The number of the first error of the operating system among the causes.
pub(super) fn os_error(mut cause: &(dyn StdError + 'static)) -> Option<i32> {
    loop {
        match own_os_error(cause) {
            Some(number) => return Some(number),
            None => cause = cause.source()?,
        }
    }
}

fn own_os_error(cause: &(dyn StdError + 'static)) -> Option<i32> {
    if let Some(text) = cause.downcast_ref::<TextCause>() {
        return text.os_error;
    }
    cause.downcast_ref::<io::Error>()?.raw_os_error()
}
