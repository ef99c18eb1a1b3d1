//! Starts a child in a Unix session of its own (`setsid`), as sshd does for every command. The fake backend, which
//! imitates VMs for fleetbox's own tests, uses this for its guest commands.

use std::os::unix::process::CommandExt;
use std::process::Command;

/// Makes the child lead a new session and process group, so that a signal to the group reaches exactly the child and
/// the processes that it starts.
pub(crate) fn lead_new_session(command: &mut Command) -> &mut Command {
    // SAFETY: between fork and exec the closure makes system calls that are async-signal-safe, and it
    // neither allocates nor takes a lock.
    unsafe {
        command.pre_exec(|| {
            // Ignored signals stay ignored across exec, and this process may be ignoring the terminal's signals, as a
            // shell's background jobs do. So restore their default actions.
            for signal in [libc::SIGINT, libc::SIGQUIT, libc::SIGHUP] {
                if libc::signal(signal, libc::SIG_DFL) == libc::SIG_ERR {
                    return Err(std::io::Error::last_os_error());
                }
            }
            rustix::process::setsid()?;
            Ok(())
        })
    }
}
