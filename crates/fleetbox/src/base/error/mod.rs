//! Defines [`Error`], the single error type of the library.
//!
//! Code creates an error with a `kind` and a message, and callers on the way up add context with builder methods: the
//! VM's name, a cause, a hint that suggests a fix, or evidence such as a command's output. To cross into another
//! process, an error is serialized by `wire`, and `cause` copies its causes as text.
//!
//! Any of this text may come from a guest, so control characters are escaped and credentials in URLs are hidden.
//! Nothing here prints, and no error type of a dependency may appear in a signature.

mod cause;
mod kind;
pub(crate) mod wire;

use std::error::Error as StdError;
use std::fmt;

use serde::{Deserialize, Serialize};

pub(crate) use self::cause::TextCause;
pub use self::kind::{Blame, ErrorKind};
use crate::base::outcome::boot::BootReport;
use crate::base::outcome::output::Output;
use crate::base::untrusted::console::harmless;
use crate::base::untrusted::credentials::without_credentials;

/// The result of every fallible call in this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The error type for all fleetbox operations.
///
/// An error carries a [kind](ErrorKind) to match on, a message, and usually a hint that suggests a fix. The underlying
/// cause is available through [`source`](StdError::source).
///
/// `Display` prints the message without its causes, as a lowercase phrase such as `cannot read /x`. Use
/// [`Error::report`] to include the causes, details and hint.
///
/// ```
/// # async fn example() {
/// use fleetbox::{ErrorKind, Vm};
/// match Vm::start("no/such/name").await {
///     Err(e) if e.kind() == ErrorKind::InvalidName => eprintln!("{}", e.report()),
///     other => drop(other),
/// }
/// # }
/// ```
pub struct Error {
    inner: Box<ErrorInner>,
}

struct ErrorInner {
    kind: ErrorKind,
    message: String,
    vm: Option<String>,
    hint: Option<String>,
    detail: Option<String>,
    output: Option<Output>,
    boot: Option<Box<FailedBoot>>,
    /// Whether the request failed because its VM had run and then stopped. If so, `source` is the reason that it
    /// stopped.
    vm_has_ended: bool,
    source: Option<Box<dyn StdError + Send + Sync>>,
}

/// The evidence of a boot that failed.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct FailedBoot {
    report: BootReport,
    console: Vec<u8>,
}

impl Error {
    /// Creates an error. Write the message in lowercase and without a full stop, so that it can follow "error: ". It
    /// either says what is wrong (`a cluster needs at least one member`), or has the form `cannot ACTION OBJECT`. Never
    /// put the cause in the message: add it with [`Error::source`] or [`Error::because`].
    ///
    /// The message may contain text from a guest, an image or a VMM. Its control characters are escaped, as they are in
    /// the hint and the detail, and credentials in URLs are hidden.
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            inner: Box::new(ErrorInner {
                kind,
                message: sanitize(&message.into()),
                vm: None,
                hint: None,
                detail: None,
                output: None,
                boot: None,
                vm_has_ended: false,
                source: None,
            }),
        }
    }

    /// The error for an invalid value in a request. The hint should say which values are valid.
    pub(crate) fn refused(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(ErrorKind::InvalidSpec, message).hint(hint)
    }

    /// The error for a failed file operation, with the message `cannot ACTION PATH`. A full disk, a read-only file
    /// system and a denied permission each get a specific hint.
    pub(crate) fn io(action: &str, path: &std::path::Path, source: std::io::Error) -> Self {
        let message = format!("cannot {action} {}", path.display());
        let error = match source.kind() {
            std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => {
                Self::new(ErrorKind::NoSpace, message)
                    .hint("free some space, remove unused images with `fleetbox image rm`, or point FLEETBOX_HOME at a larger disk")
            }
            std::io::ErrorKind::ReadOnlyFilesystem => Self::new(ErrorKind::StateRoot, message)
                .hint("set FLEETBOX_HOME to a directory you can write to"),
            std::io::ErrorKind::PermissionDenied => {
                Self::new(ErrorKind::Io, message).hint("check the path's owner and permissions")
            }
            _ => Self::new(ErrorKind::Io, message),
        };
        error.source(source)
    }

    /// The error for a request to a VM that is not running.
    pub(crate) fn not_running(vm: &str) -> Self {
        Self::new(ErrorKind::NotRunning, "the VM is not running")
            .vm(vm)
            .hint(format!("start it: `fleetbox up {vm}`"))
    }

    /// Changes the kind, and nothing else.
    #[must_use]
    pub(crate) fn with_kind(mut self, kind: ErrorKind) -> Self {
        self.inner.kind = kind;
        self
    }

    #[must_use]
    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.inner.hint = Some(harmless(hint.into().as_bytes()));
        self
    }

    /// Names the VM, unless an inner call has already named one.
    #[must_use]
    pub(crate) fn vm(mut self, vm: impl Into<String>) -> Self {
        self.inner.vm.get_or_insert_with(|| harmless(vm.into().as_bytes()));
        self
    }

    /// Like [`Error::vm`], but identifies the VM by its label, the short name that a test gave it. If an inner call has
    /// already named the VM as `name`, the label replaces that name.
    #[must_use]
    pub(crate) fn labelled(mut self, name: &str, label: &str) -> Self {
        self.inner.vm.take_if(|vm| vm == name);
        self.vm(label)
    }

    /// Turns this error into the cause of a larger failure, which `message` describes. The kind, hint and evidence are
    /// kept, but the VM's name is removed, because the larger failure may not be about that VM: an image build, for
    /// example, only uses a temporary one.
    #[must_use]
    pub(crate) fn within(mut self, message: impl Into<String>) -> Self {
        self.inner.vm = None;
        self.inner.source = Some(TextCause::copy_of(&self).into());
        self.inner.message = sanitize(&message.into());
        self
    }

    /// Adds lines to show below the message, such as the end of a console log or a VMM log.
    #[must_use]
    pub(crate) fn detail(mut self, detail: impl Into<String>) -> Self {
        self.inner.detail = Some(harmless(detail.into().as_bytes()));
        self
    }

    #[must_use]
    pub(crate) fn with_output(mut self, output: Output) -> Self {
        self.inner.output = Some(output);
        self
    }

    #[must_use]
    pub(crate) fn with_boot(mut self, report: BootReport, console: Vec<u8>) -> Self {
        self.inner.boot = Some(Box::new(FailedBoot { report, console }));
        self
    }

    /// Marks this as the error of a request to a VM that had run and then stopped. The error's cause must be the reason
    /// that the VM stopped. A start that is waiting for a login then gives up, and reports that reason.
    #[must_use]
    pub(crate) fn about_stopped_vm(mut self) -> Self {
        self.inner.vm_has_ended = true;
        self
    }

    /// Adds a cause that is only known as text. Like the message, it may come from a guest.
    #[must_use]
    pub(crate) fn because(self, cause: &str) -> Self {
        self.source(sanitize(cause))
    }

    #[must_use]
    pub(crate) fn source(mut self, source: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        self.inner.source = Some(source.into());
        self
    }

    /// Returns the kind of error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.inner.kind
    }

    /// Returns the message, without the VM name prefix.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.inner.message
    }

    /// Returns the name of the affected VM, if any.
    #[must_use]
    pub fn vm_name(&self) -> Option<&str> {
        self.inner.vm.as_deref()
    }

    /// Returns a one-line suggestion for fixing the error, if there is one.
    #[must_use]
    pub fn hint_text(&self) -> Option<&str> {
        self.inner.hint.as_deref()
    }

    /// Returns additional details, such as the last lines of the console. Control characters from the guest are already
    /// escaped.
    #[must_use]
    pub fn detail_text(&self) -> Option<&str> {
        self.inner.detail.as_deref()
    }

    /// Returns the output and exit status of the failed command, for [`ErrorKind::CommandFailed`].
    #[must_use]
    pub fn output(&self) -> Option<&Output> {
        self.inner.output.as_ref()
    }

    /// Returns how far the boot got and why it probably failed, for [`ErrorKind::BootFailed`].
    #[must_use]
    pub fn boot_report(&self) -> Option<&BootReport> {
        self.inner.boot.as_ref().map(|boot| &boot.report)
    }

    /// Returns the raw console output of a failed boot, up to the last 1 MiB. Pass it through
    /// [`harmless`](crate::harmless) before printing it.
    #[must_use]
    pub fn boot_console(&self) -> Option<&[u8]> {
        self.inner.boot.as_ref().map(|boot| boot.console.as_slice())
    }

    /// Returns the message of each cause, starting with the most immediate one.
    ///
    /// Control characters are escaped, and credentials in URLs are redacted. A cause is omitted if it only repeats the
    /// end of the previous message.
    ///
    /// ```
    /// let error = fleetbox::Error::from(std::io::Error::other("the disk is gone"));
    /// assert_eq!(error.causes(), ["the disk is gone"]);
    /// ```
    #[must_use]
    pub fn causes(&self) -> Vec<String> {
        let mut causes: Vec<String> = Vec::new();
        let mut previous = self.to_string();
        let mut source = StdError::source(self);
        while let Some(cause) = source {
            let text = sanitize(&cause.to_string());
            // Some error types include their source in their own message, which would then appear twice.
            if !previous.ends_with(&text) {
                causes.push(text.clone());
                previous = text;
            }
            source = cause.source();
        }
        causes
    }

    /// Whether the request failed because its VM had run and then stopped.
    pub(crate) fn is_about_stopped_vm(&self) -> bool {
        self.inner.vm_has_ended
    }

    /// The errno of the first operating system error among the causes.
    pub(crate) fn os_error(&self) -> Option<i32> {
        cause::os_error(self)
    }

    /// The message and its causes, separated by colons, without the detail and the hint.
    pub(crate) fn line(&self) -> String {
        let mut messages = vec![self.to_string()];
        messages.extend(self.causes());
        messages.join(": ")
    }

    /// Returns a full, human-readable report with the message, causes, details and hint.
    #[must_use]
    pub fn report(&self) -> String {
        let mut text = self.line();
        if let Some(detail) = &self.inner.detail {
            text.push('\n');
            text.push_str(detail.trim_end());
        }
        if let Some(hint) = &self.inner.hint {
            text.push_str("\nhint: ");
            text.push_str(hint);
        }
        // A cause from another library may contain a URL, too.
        without_credentials(&text).into_owned()
    }
}

/// Escapes control characters, and hides the credentials in URLs.
fn sanitize(text: &str) -> String {
    harmless(without_credentials(text).as_bytes())
}

/// Lets you use `?` on your own I/O calls. The resulting kind is [`ErrorKind::Io`].
impl From<std::io::Error> for Error {
    fn from(source: std::io::Error) -> Self {
        Self::new(ErrorKind::Io, "the operating system returned an error").source(source)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Start with the VM's name, unless the message already quotes it, as in `no VM named "web"`.
        if let Some(vm) = &self.inner.vm
            && !self.inner.message.contains(&format!("\"{vm}\""))
        {
            write!(f, "{vm}: ")?;
        }
        f.write_str(&self.inner.message)
    }
}

// `unwrap()` and a test that returns `Err` print `Debug`, so `Debug` prints the readable report.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({:?})", self.report(), self.inner.kind)
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.inner.source.as_deref().map(|source| source as _)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_prints_each_cause_once_and_the_hint_last() {
        let cause = std::io::Error::other("disk on fire");
        let error = Error::new(ErrorKind::Io, "cannot read /x")
            .vm("web")
            .source(cause)
            .detail("line one\nline two\n")
            .hint("put it out");
        assert_eq!(
            error.report(),
            "web: cannot read /x: disk on fire\nline one\nline two\nhint: put it out"
        );
    }

    #[test]
    fn no_part_of_an_error_can_act_on_a_terminal() {
        let hostile = "a\u{1b}[2Jb\u{9b}m\rc";
        let cause = std::io::Error::other(hostile);
        let path = std::path::Path::new(hostile);
        let error = Error::io("read", path, cause).detail(hostile).hint(hostile).vm(hostile);
        let error = error.within(hostile).vm(hostile);
        for text in [error.to_string(), error.report(), format!("{error:?}")] {
            assert!(!text.contains(|c: char| c.is_control() && c != '\n'), "{text:?}");
            assert!(text.contains("a^[[2Jb\\u{9b}m^Mc"), "{text:?}");
        }
    }

    #[test]
    fn credentials_of_urls_are_in_no_message_and_no_report() {
        let cause = std::io::Error::other("proxy http://me:word@proxy:3128 refused");
        let error =
            Error::new(ErrorKind::Download, "cannot fetch https://me:word@h/x?token=word now");
        let error = error.source(cause).hint("see https://me:word@h");
        for text in [error.report(), format!("{error:?}")] {
            assert!(text.contains("fetch https://***@h/x?token=*** now"), "{text}");
            assert!(text.contains("proxy http://***@proxy:3128 refused"), "{text}");
            assert!(!text.contains("word"), "{text}");
        }
        assert!(!error.to_string().contains("word"));
    }

    #[test]
    fn a_larger_failure_keeps_the_smaller_one_as_its_cause() {
        let full = std::io::Error::from_raw_os_error(libc::ENOSPC);
        let error = Error::io("write", std::path::Path::new("/x"), full).vm("builder");
        let error = error.within("step 2 of the image web failed");
        assert_eq!(error.to_string(), "step 2 of the image web failed");
        assert_eq!(error.causes(), ["cannot write /x", "No space left on device (os error 28)"]);
        assert_eq!((error.kind(), error.os_error()), (ErrorKind::NoSpace, Some(libc::ENOSPC)));
        assert!(error.hint_text().is_some());
        let error = Error::new(ErrorKind::Copy, "cannot copy a to b").because("tar: \u{1b}[2J");
        assert_eq!(error.report(), "cannot copy a to b: tar: ^[[2J");
    }

    #[test]
    fn the_innermost_vm_name_stays() {
        let error = Error::new(ErrorKind::NotFound, "x").vm("inner").vm("outer");
        assert_eq!(error.vm_name(), Some("inner"));
    }

    #[test]
    fn a_full_disk_keeps_its_kind() {
        let full = std::io::Error::from(std::io::ErrorKind::StorageFull);
        let error = Error::io("write", std::path::Path::new("/x"), full);
        assert_eq!(error.kind(), ErrorKind::NoSpace);
        assert!(error.hint_text().is_some());
    }
}
