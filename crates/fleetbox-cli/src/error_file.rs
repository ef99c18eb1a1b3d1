//! Implements `--error-file`, which gives scripts the errors of this call as JSON lines.
//!
//! A script cannot get them from standard error, because guest commands write there too. `report` adds each error here
//! as it prints it, and `main` writes the file at the end, when the hints and causes are complete.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use serde::Serialize;

use crate::exit_code;

static FILE: OnceLock<File> = OnceLock::new();
static ERRORS: Mutex<Vec<ErrorRow>> = Mutex::new(Vec::new());

/// One line of the file.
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

/// Finds the value of `--error-file` in a command line that clap could not parse. That error belongs in the file too.
pub(crate) fn path_in_arguments(words: &[OsString]) -> Option<&Path> {
    let mut options = words.iter().take_while(|word| *word != "--");
    while let Some(word) = options.next() {
        if word == "--error-file" {
            let path = options.next()?;
            let is_next_option = path.as_bytes().starts_with(b"-");
            return if is_next_option { None } else { Some(Path::new(path)) };
        }
        if let Some(path) = word.as_bytes().strip_prefix(b"--error-file=") {
            return Some(OsStr::from_bytes(path).as_ref());
        }
    }
    None
}

/// Creates or empties the file, so that an error of an earlier call cannot be mistaken for one of this call.
pub(crate) fn open(path: &Path) -> io::Result<()> {
    // Under sudo, create the file with the rights of the user who ran it.
    let file = fleetbox::__private::as_invoking(|| File::create(path))??;
    FILE.get_or_init(|| file);
    Ok(())
}

pub(crate) fn add(row: ErrorRow) {
    errors().push(row);
}

/// Changes the most recent error, for example to add its hint.
pub(crate) fn amend_last(change: impl FnOnce(&mut ErrorRow)) {
    if let Some(row) = errors().last_mut() {
        change(row);
    }
}

/// Returns the message of an error that means that the call itself was wrong, if the caller may not notice that.
///
/// A test script often expects a guest command to fail, as in `! fleetbox exec web -- check`. With a misspelled VM name
/// or option, that line succeeds too, so `main` reports such a mistake to the enclosing test. A caller that uses
/// `--error-file` can tell the cases apart by itself.
pub(crate) fn unnoticed_mistake(code: u8) -> Option<String> {
    if FILE.get().is_some() {
        return None;
    }
    let is_mistake = |kind: &str| match kind {
        // A script may well ask whether a VM exists, but not by running a command in it, which exits with this code.
        "not_found" => code == exit_code::NO_RESULT,
        "usage" | "internal" => true,
        _ => kind.starts_with("invalid_"),
    };
    let errors = errors();
    let mistake = errors.iter().find(|row| is_mistake(row.kind))?;
    Some(mistake.message.clone())
}

pub(crate) fn write() -> io::Result<()> {
    let Some(mut file) = FILE.get() else { return Ok(()) };
    errors().iter().try_for_each(|row| writeln!(file, "{}", serde_json::to_string(row)?))
}
