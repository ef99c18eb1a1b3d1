//! `--error-file`: the errors of this call as JSON lines. Standard error cannot carry them, because guests write there too.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use serde::Serialize;

static FILE: OnceLock<File> = OnceLock::new();
static ERRORS: Mutex<Vec<ErrorRow>> = Mutex::new(Vec::new());

#[derive(Default, Serialize)]
pub(crate) struct ErrorRow {
    pub kind: &'static str,
    pub message: String,
    pub hint: Option<String>,
    pub causes: Vec<String>,
    pub detail: Option<String>,
    pub vm: Option<String>,
}

fn errors() -> MutexGuard<'static, Vec<ErrorRow>> {
    ERRORS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Finds the option in a command line that cannot be parsed.
pub(crate) fn path_in_arguments(words: &[OsString]) -> Option<&Path> {
    let mut options = words.iter().take_while(|word| *word != "--");
    while let Some(word) = options.next() {
        if word == "--error-file" {
            return options.next().filter(|path| !path.as_bytes().starts_with(b"-")).map(Path::new);
        } else if let Some(path) = word.as_bytes().strip_prefix(b"--error-file=") {
            return Some(OsStr::from_bytes(path).as_ref());
        }
    }
    None
}

/// Empties the file, so that an earlier error cannot be mistaken for one of this call.
pub(crate) fn open(path: &Path) -> io::Result<()> {
    let file = fleetbox::__private::as_invoking(|| File::create(path))??;
    FILE.get_or_init(|| file);
    Ok(())
}

pub(crate) fn add(row: ErrorRow) {
    errors().push(row);
}

/// Adds something to the latest error.
pub(crate) fn amend_last(change: impl FnOnce(&mut ErrorRow)) {
    if let Some(row) = errors().last_mut() {
        change(row);
    }
}

/// The message of an error that shows a mistake in the call itself, if the caller only gets the exit code.
pub(crate) fn unnoticed_mistake(code: u8) -> Option<String> {
    let is_mistake = |kind: &str| match kind {
        // A script may well ask whether a VM exists, but not by running a command in it.
        "not_found" => code == u8::MAX,
        _ => matches!(kind, "usage" | "internal") || kind.starts_with("invalid_"),
    };
    let errors = errors();
    let refusal = errors.iter().find(|row| is_mistake(row.kind))?;
    FILE.get().is_none().then(|| refusal.message.clone())
}

pub(crate) fn write() -> io::Result<()> {
    let Some(mut file) = FILE.get() else { return Ok(()) };
    errors().iter().try_for_each(|row| writeln!(file, "{}", serde_json::to_string(row)?))
}
