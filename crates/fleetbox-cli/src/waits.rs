//! Owns how long the command itself waits for something. It must not repeat limits of the library.

use std::time::Duration;

/// How long tasks may take to release VMs and to remove incomplete files after a command. The time is limited
/// because a thread that reads standard input may never end.
pub(crate) const CLEANUP: Duration = Duration::from_secs(2);
/// The same after a command that ends with the exit code of a guest's command: its caller waits for that code.
pub(crate) const CLEANUP_OF_GUEST_COMMAND: Duration = Duration::from_millis(100);
/// The pause before a followed console is read again.
pub(crate) const CONSOLE_POLL: Duration = Duration::from_millis(200);
/// How long the guest of `doctor --boot` may take to shut down, also if it is emulated.
pub(crate) const DOCTOR_STOP: Duration = Duration::from_mins(3);
/// The pause between looks at whether a background job has been brought to the foreground.
pub(crate) const FOREGROUND_POLL: Duration = Duration::from_millis(200);
/// How long the main thread may take to notice a signal before it counts as blocked.
pub(crate) const SIGNAL_RESPONSE: Duration = Duration::from_secs(2);
