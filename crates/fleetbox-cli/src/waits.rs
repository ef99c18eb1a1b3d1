//! Defines the CLI's own timeouts and polling intervals. The library has its own, which are not repeated here.

use std::time::Duration;

/// How long background tasks get to release VMs and remove incomplete files after a command. There must be a limit,
/// because a thread that reads standard input may never end.
pub(crate) const CLEANUP: Duration = Duration::from_secs(2);
/// The same limit for commands such as `exec`. It is short, because the caller is waiting for the guest's exit code.
pub(crate) const CLEANUP_OF_GUEST_COMMAND: Duration = Duration::from_millis(100);
/// How often `logs --follow` checks for new console output.
pub(crate) const CONSOLE_POLL: Duration = Duration::from_millis(200);
/// How long the guest of `doctor --boot` may take to shut down. This is long enough for an emulated guest.
pub(crate) const DOCTOR_STOP: Duration = Duration::from_mins(3);
/// How often a background job checks whether it has been brought to the foreground.
pub(crate) const FOREGROUND_POLL: Duration = Duration::from_millis(200);
/// How often `port` checks whether a VM on a remote host is still running.
pub(crate) const REMOTE_VM_POLL: Duration = Duration::from_secs(2);
/// How long the main thread may take to notice a signal before it counts as blocked.
pub(crate) const SIGNAL_RESPONSE: Duration = Duration::from_secs(2);
