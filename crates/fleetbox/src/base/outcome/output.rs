//! Defines the result of a command that has finished in a guest: its [`Output`] and its [`ExitStatus`].
//!
//! The guest reports the exit status, so the constructors treat it as untrusted.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::base::error::Result;

/// The output and the exit status of a finished command.
///
/// ```no_run
/// # async fn example(mut command: fleetbox::Command) -> fleetbox::Result<()> {
/// let output = command.output().await?;
/// if output.status.success() {
///     assert_eq!(output.stdout_text(), "hello");
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Output {
    /// The exit code, or the signal that killed the command.
    pub status: ExitStatus,
    /// The command's standard output; empty if it was redirected.
    pub stdout: Vec<u8>,
    /// The command's standard error; empty if it was redirected.
    pub stderr: Vec<u8>,
}

impl Output {
    /// Returns standard output as text, with trailing whitespace removed. Invalid UTF-8 is replaced with U+FFFD.
    #[must_use]
    pub fn stdout_text(&self) -> String {
        trimmed_text(&self.stdout)
    }

    /// Returns standard error as text, with trailing whitespace removed. Invalid UTF-8 is replaced with U+FFFD.
    #[must_use]
    pub fn stderr_text(&self) -> String {
        trimmed_text(&self.stderr)
    }
}

impl fmt::Debug for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Output")
            .field("status", &self.status)
            .field("stdout", &String::from_utf8_lossy(&self.stdout))
            .field("stderr", &String::from_utf8_lossy(&self.stderr))
            .finish()
    }
}

fn trimmed_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim_end().to_owned()
}

/// A command's exit code, or the signal that killed it. If the connection is lost before the guest reports either, the
/// call returns an error instead.
///
/// ```no_run
/// # async fn example(mut command: fleetbox::Command) -> fleetbox::Result<()> {
/// let status = command.status().await?;
/// assert!(status.success() || status.code() == Some(3) || status.signal() == Some("KILL"));
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitStatus(
    /// `Ok` with the exit code, or `Err` with the signal's name.
    Result<i32, String>,
);

impl ExitStatus {
    pub(crate) fn from_code(code: u32) -> Self {
        // A real exit code has 8 bits, but a hostile guest can send any number. Saturate instead of truncating, so that
        // a large number cannot wrap around to 0, which means success.
        Self(Ok(i32::try_from(code).unwrap_or(i32::MAX)))
    }

    /// The name comes from the guest, so it is shortened, and characters that no signal name contains are removed.
    pub(crate) fn from_signal(name: &str) -> Self {
        const NAME_CHARS_MAX: usize = 32;
        let is_allowed = |c: &char| c.is_ascii_alphanumeric() || "+-@._".contains(*c);
        Self(Err(name.chars().filter(is_allowed).take(NAME_CHARS_MAX).collect()))
    }

    /// Whether the exit code was 0.
    #[must_use]
    pub fn success(&self) -> bool {
        self.0 == Ok(0)
    }

    /// Returns the exit code, or `None` if a signal killed the command. If a signal kills a shell's child, the shell
    /// exits with 128 plus the signal number.
    #[must_use]
    pub fn code(&self) -> Option<i32> {
        self.0.as_ref().ok().copied()
    }

    /// Returns the name of the signal that killed the command, without the `SIG` prefix, such as `"TERM"` or `"KILL"`.
    #[must_use]
    pub fn signal(&self) -> Option<&str> {
        self.0.as_ref().err().map(String::as_str)
    }
}

impl fmt::Display for ExitStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Ok(code) => write!(f, "exit code {code}"),
            Err(name) => write!(f, "signal {name}"),
        }
    }
}
