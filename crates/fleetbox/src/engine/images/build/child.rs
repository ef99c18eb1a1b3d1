//! Owns running one of the build's tools: it keeps the last lines of the tool's stderr, and ends the tool when the
//! build is cancelled. It must not know what the tools do.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::work::Cancel;

/// How long mmdebstrap may take to remove its temporary root after it was asked to exit. Then it is killed.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(15);
const TAIL_LINES: usize = 40;
const LINE_BYTES_MAX: u64 = 4096;

/// Runs `command` to its end. `line` gets each line of its stderr.
pub(super) fn run(
    mut command: Command,
    what: &str,
    cancel: &Cancel,
    line: &(dyn Fn(&str) + Sync),
) -> Result<()> {
    // The command gets its own process group, so that a cancelled build also ends apt and dpkg below mmdebstrap.
    let mut child = command.process_group(0).stderr(Stdio::piped()).spawn().map_err(|e| {
        Error::new(ErrorKind::HostUnsupported, format!("cannot start {}", program_name(&command)))
            .source(e)
            .within(format!("cannot {what}"))
    })?;
    let stderr = child.stderr.take();
    let group = Pid::from_child(&child);
    let ended = AtomicBool::new(false);
    let (status, tail) = std::thread::scope(|scope| {
        scope.spawn(|| {
            if cancel.raised_before(&ended) {
                // An error means that the group has ended already.
                let _ = kill_process_group(group, Signal::TERM);
                if !cancel.ended_within(&ended, CLEANUP_TIMEOUT) {
                    let _ = kill_process_group(group, Signal::KILL);
                }
            }
        });
        let tail = stderr.map_or_default(|pipe| read_tail(pipe, line));
        let status = child.wait();
        ended.store(true, Ordering::Relaxed);
        cancel.wake();
        (status, tail)
    });
    cancel.check()?;
    let failed = || Error::new(ErrorKind::HostUnsupported, format!("cannot {what}"));
    let status = status.map_err(|e| failed().source(e))?;
    if status.success() {
        return Ok(());
    }
    Err(failed()
        .because(&format!("{} failed with {status}", program_name(&command)))
        .detail(tail)
        .hint(
            "see the program's output above; check that the Debian mirror is reachable and that the disk is not full",
        ))
}

fn program_name(command: &Command) -> String {
    command.get_program().to_string_lossy().into_owned()
}

/// Reads lines until the end and returns the last ones, with spaces instead of control characters.
fn read_tail(pipe: impl Read, line: &dyn Fn(&str)) -> String {
    let mut reader = BufReader::new(pipe);
    let mut last = VecDeque::new();
    loop {
        let mut bytes = Vec::new();
        match reader.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut bytes) {
            Ok(0) | Err(_) => break,
            Ok(_) => {}
        }
        let text = String::from_utf8_lossy(&bytes);
        let text: String =
            text.trim_end().chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
        line(&text);
        last.push_back(text);
        if last.len() > TAIL_LINES {
            last.pop_front();
        }
    }
    Vec::from(last).join("\n")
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
