//! Runs one external tool of an image build.
//!
//! If the tool fails, the error shows the end of its standard error. If the build is cancelled, the tool is killed
//! along with its child processes.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::work::Cancel;

/// How long mmdebstrap may take to remove its temporary root directory after SIGTERM, before it gets SIGKILL.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(15);
/// How many lines of standard error are kept for the error message.
const TAIL_LINES: usize = 40;
const LINE_BYTES_MAX: u64 = 4096;

/// Runs `command` until it exits, and passes each line of its standard error to `on_line`. `action` completes the error
/// message "cannot …".
pub(super) fn run(
    mut command: Command,
    action: &str,
    cancel: &Cancel,
    on_line: &(dyn Fn(&str) + Sync),
) -> Result<()> {
    // With its own process group, one signal also reaches the apt and dpkg processes that mmdebstrap has started.
    let mut child = command.process_group(0).stderr(Stdio::piped()).spawn().map_err(|e| {
        Error::new(ErrorKind::HostUnsupported, format!("cannot start {}", program_name(&command)))
            .source(e)
            .within(format!("cannot {action}"))
    })?;
    let stderr = child.stderr.take();
    let group = Pid::from_child(&child);

    // This thread blocks on the tool's output and exit, so a second thread has to watch for cancellation.
    let has_exited = AtomicBool::new(false);
    let (status, stderr_tail) = std::thread::scope(|scope| {
        scope.spawn(|| kill_on_cancel(group, cancel, &has_exited));
        // Read before waiting, because the tool would block on a full pipe.
        let stderr_tail = stderr.map_or_default(|pipe| read_tail(pipe, on_line));
        let status = child.wait();
        has_exited.store(true, Ordering::Relaxed);
        cancel.wake();
        (status, stderr_tail)
    });
    // A tool that was killed for a cancellation has failed too, but that must not be reported as its own failure.
    cancel.check()?;

    let failed = || Error::new(ErrorKind::HostUnsupported, format!("cannot {action}"));
    let status = status.map_err(|e| failed().source(e))?;
    if status.success() {
        return Ok(());
    }
    Err(failed()
        .because(&format!("{} failed with {status}", program_name(&command)))
        .detail(stderr_tail)
        .hint(
            "see the program's output above; check that the Debian mirror is reachable and that the disk is not full",
        ))
}

/// Blocks until the tool exits or the build is cancelled. In the second case, it terminates the tool's process group.
fn kill_on_cancel(group: Pid, cancel: &Cancel, has_exited: &AtomicBool) {
    if !cancel.raised_before(has_exited) {
        return;
    }
    // An error only means that the group is already gone.
    let _ = kill_process_group(group, Signal::TERM);
    if !cancel.ended_within(has_exited, CLEANUP_TIMEOUT) {
        let _ = kill_process_group(group, Signal::KILL);
    }
}

fn program_name(command: &Command) -> String {
    command.get_program().to_string_lossy().into_owned()
}

/// Passes every line to `on_line` until the pipe closes, and returns the last lines. Control characters become spaces.
fn read_tail(pipe: impl Read, on_line: &dyn Fn(&str)) -> String {
    let mut reader = BufReader::new(pipe);
    let mut tail = VecDeque::new();
    loop {
        let mut bytes = Vec::new();
        match reader.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut bytes) {
            Ok(0) | Err(_) => break,
            Ok(_) => {}
        }
        let line = String::from_utf8_lossy(&bytes).trim_end().replace(char::is_control, " ");
        on_line(&line);

        tail.push_back(line);
        if tail.len() > TAIL_LINES {
            tail.pop_front();
        }
    }
    Vec::from(tail).join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sh(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]).stdin(Stdio::null()).stdout(Stdio::null());
        command
    }

    #[test]
    fn a_failing_tool_leaves_its_last_words() {
        let cancel = Cancel::default();
        let script = "for i in $(seq 100); do echo line $i >&2; done; exit 3";
        let error = run(sh(script), "try", &cancel, &|_| {}).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::HostUnsupported);
        let detail = error.detail_text().unwrap();
        assert!(detail.ends_with("line 100") && !detail.contains("line 50\n"), "{detail}");
    }

    #[test]
    fn a_cancelled_tool_is_ended_with_all_below_it() {
        let cancel = Cancel::default();
        let script = sh("sleep 600 & echo up >&2; wait");
        let error = run(script, "try", &cancel, &|_| cancel.raise()).unwrap_err();
        assert!(error.message().contains("cancelled"));
    }
}
