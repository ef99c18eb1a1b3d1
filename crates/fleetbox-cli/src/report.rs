//! Prints errors and warnings on standard error, and records each error for `--error-file`.
//!
//! An error is a line that starts with `error:`, followed by optional `cause:` and `hint:` lines. Messages may quote
//! paths and the output of guests and servers, so their control characters are escaped with `fleetbox::harmless`. The
//! caller chooses the exit code.

use std::fmt;

use fleetbox::{Error, ErrorKind};

use crate::args::usage::UsageError;
use crate::error_file::{self, ErrorRow};
use crate::harness::nested;

/// Reports an error of the library.
pub(crate) fn error(error: &Error) {
    error_with_extra_hint(error, None);
}

/// Reports an error of a command that needs a VM. If the VM does not exist, the hint says how to create it.
pub(crate) fn error_with_up_hint(error: &Error) {
    let up_hint = match (error.kind(), error.vm_name()) {
        (ErrorKind::NotFound, Some(name)) => Some(format!("`fleetbox up {name}` creates it")),
        _ => None,
    };
    error_with_extra_hint(error, up_hint.as_deref());
}

fn error_with_extra_hint(error: &Error, extra_hint: Option<&str>) {
    let text = format_error(error, extra_hint);
    eprint!("{text}");
    // If this call runs inside `fleetbox test`, the error also appears in that test's timeline.
    nested::record_stderr(text.as_bytes());
    error_file::add(ErrorRow {
        kind: error.kind().as_str(),
        message: error.to_string(),
        hint: error.hint_text().or(extra_hint).map(str::to_owned),
        causes: error.causes(),
        detail: error.detail_text().map(str::to_owned),
        vm: error.vm_name().map(str::to_owned),
    });
}

/// Formats the message, the causes, the indented details and the hints, with a final newline.
fn format_error(error: &Error, extra_hint: Option<&str>) -> String {
    let mut lines = vec![format!("error: {error}")];
    lines.extend(error.causes().iter().map(|cause| format!("cause: {cause}")));
    let detail = error.detail_text().unwrap_or_default();
    lines.extend(detail.trim_end().lines().map(|line| format!("  {line}")));
    let hints: Vec<&str> = error.hint_text().into_iter().chain(extra_hint).collect();
    if !hints.is_empty() {
        lines.push(format!("hint: {}", hints.join("; ")));
    }
    lines.push(String::new());
    fleetbox::harmless(lines.join("\n").as_bytes())
}

/// Reports an invalid command line.
pub(crate) fn usage_error(error: &UsageError) {
    failed_with_kind("usage", &error.message);
    hint(&error.hint);
}

/// Reports a failure that is not an [`Error`] of the library, with a hint.
pub(crate) fn failed_with_hint(message: &str, hint: &str) {
    failed(message);
    self::hint(hint);
}

/// Adds a hint to the error that was just reported.
pub(crate) fn hint(hint: &str) {
    eprintln!("hint: {hint}");
    error_file::amend_last(|row| row.hint = Some(hint.to_owned()));
}

/// Reports a failure that is not an [`Error`] of the library.
pub(crate) fn failed(message: &str) {
    failed_with_kind("failed", message);
}

/// Like [`failed`], with the `kind` that the error gets in `--error-file`.
pub(crate) fn failed_with_kind(kind: &'static str, message: &str) {
    eprintln!("error: {}", fleetbox::harmless(message.as_bytes()));
    error_file::add(ErrorRow { kind, message: message.to_owned(), ..ErrorRow::default() });
}

/// Like [`failed`], with a `cause:` line.
pub(crate) fn failed_with_cause(message: &str, cause: impl fmt::Display) {
    failed(message);
    eprintln!("cause: {}", fleetbox::harmless(cause.to_string().as_bytes()));
    error_file::amend_last(|row| row.causes.push(cause.to_string()));
}

/// Warns about something that did not stop the command.
pub(crate) fn warning(message: &str) {
    // If this call is part of a test's cached setup, strict tests must not reuse that setup: in strict mode, the
    // warning would have been an error.
    nested::record_warning();
    eprintln!("warning: {}", fleetbox::harmless(message.as_bytes()));
}

/// Prints a remark that is neither an error nor a warning, such as why a listing is empty.
pub(crate) fn note(message: &str) {
    eprintln!("{message}");
}
