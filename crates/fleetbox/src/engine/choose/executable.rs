//! Checks whether a VMM's executable can be run, and gets its `--version` output.
//!
//! The errors are plain strings such as "it is not executable". Callers add them to a message that names the file.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::base::backoff::Backoff;
use crate::base::env;
use crate::sys::system::files;
use crate::sys::which::which;

/// How long `--version` may take. A VMM answers at once, but a file that is not a VMM may do anything.
const VERSION_TIMEOUT: Duration = Duration::from_secs(10);
/// The delays between attempts to run a file that is still open for writing.
const FILE_BUSY_POLL: Backoff = Backoff::from_millis(5, 1_000);
pub(super) const NOEXEC: &str = "its file system is mounted with noexec";

/// Finds the program on PATH. If no file of that name is executable, this returns the first one that exists, so that
/// the caller can report why it cannot run instead of reporting it as missing.
pub(super) fn installed(name: &str) -> Option<PathBuf> {
    which(name).or_else(|| {
        let path = env::os(env::SEARCH_PATH)?;
        std::env::split_paths(&path).map(|dir| dir.join(name)).find(|file| file.is_file())
    })
}

/// Checks the file without running it.
pub(super) fn check(program: &Path) -> Result<(), String> {
    if !program.is_file() {
        Err("there is no such file".to_owned())
    } else if rustix::fs::access(program, rustix::fs::Access::EXEC_OK).is_ok() {
        Ok(())
    } else if files::is_noexec(program) {
        Err(NOEXEC.to_owned())
    } else {
        Err("it is not executable".to_owned())
    }
}

/// What the program prints for `--version`.
pub(super) async fn version_text(program: &Path) -> Result<String, String> {
    check(program)?;
    match tokio::time::timeout(VERSION_TIMEOUT, ask_version(program)).await {
        Ok(Ok(output)) if output.stdout.is_empty() && !output.status.success() => {
            // If a shared library is missing, the dynamic loader names it on standard error.
            let errors = String::from_utf8_lossy(&output.stderr);
            Err(format!("--version failed ({}): {:.200}", output.status, errors.trim()))
        }
        // Whatever the exit status, the caller decides by parsing this text whether it is the right program.
        Ok(Ok(output)) => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        Ok(Err(e)) => Err(format!("it failed to run: {e}")),
        Err(_) => Err("it does not report its version".to_owned()),
    }
}

/// Retries for as long as the file is busy. The timeout in `version_text` bounds that.
async fn ask_version(program: &Path) -> std::io::Result<std::process::Output> {
    let mut backoff = FILE_BUSY_POLL;
    loop {
        let mut command = tokio::process::Command::new(program);
        command.arg("--version").stdin(std::process::Stdio::null()).kill_on_drop(true);
        match command.output().await {
            // "Text file busy": the file was only just written, and a child that was forked meanwhile has inherited the
            // writable descriptor. The file can run once every such child has closed it.
            Err(e) if e.kind() == std::io::ErrorKind::ExecutableFileBusy => {
                backoff.pause().await;
            }
            output => return output,
        }
    }
}
