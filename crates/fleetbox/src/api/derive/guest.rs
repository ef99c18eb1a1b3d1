//! Owns the work in the building VM's guest: running a step and reporting its output, copying as root, and removing
//! the VM's identity from its disk while a layer is saved. It must not know of keys and layers.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt};

use crate::api::vm::Vm;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::{recovered, unpoisoned};
use crate::base::outcome::output::Output;
use crate::base::progress::{Progress, ProgressSink};
use crate::base::untrusted::console::harmless;
use crate::guest::recipe::{BOOT_FILES, FORGET, REMEMBER};
use crate::guest::{Script, packages};
use crate::ssh::copy::{self, GuestUser};

/// How long the VM that an image is built in may take from its first login to the end of its boot. A system that
/// has not finished by then is used as it is.
const BOOT_END_TIMEOUT: Duration = Duration::from_mins(5);
/// Lines of both streams shown with a failure.
const TAIL_LINES: usize = 20;
/// Bytes of each stream that an error carries.
const TAIL_BYTES: usize = 64 * 1024;
/// A longer line is reported in parts.
const LINE_BYTES: usize = 4096;
const CHUNK_BYTES: usize = 16 * 1024;

/// Waits for the end of the boot.
pub(super) async fn wait_for_boot(vm: &Vm) -> Result<()> {
    let script = "systemctl is-system-running --wait";
    crate::ssh::settle(vm.session(), script, BOOT_END_TIMEOUT).await
}

/// The state of /boot, as text. If two texts are equal, /boot has not changed in between.
pub(super) async fn boot_checksum(vm: &Vm) -> Result<String> {
    as_root(vm, BOOT_FILES).await
}

/// Removes the VM's identity from its disk and flushes all writes.
pub(super) async fn remove_identity(vm: &Vm) -> Result<()> {
    as_root(vm, FORGET).await.map(drop)
}

/// Undoes [`remove_identity`] in the running VM.
pub(super) async fn restore_identity(vm: &Vm) -> Result<()> {
    as_root(vm, REMEMBER).await.map(drop)
}

/// Makes `apt-get update` tolerate a source that is gone, or restores the image's own apt.
pub(super) async fn tolerate_dead_sources(vm: &Vm, is_on: bool) -> Result<()> {
    if vm.backend().capabilities().guest {
        let mode = if is_on { "on" } else { "off" };
        vm.script(packages::WRAP_APT).args([packages::APT.text, mode]).sudo().run().await?;
    }
    Ok(())
}

/// Runs a script as root. Without a guest it does nothing, because the commands of such a VM run on the host.
async fn as_root(vm: &Vm, script: Script) -> Result<String> {
    if !vm.backend().capabilities().guest {
        return Ok(String::new());
    }
    let output = vm.script(script).sudo().run().await?;
    Ok(output.stdout_text())
}

/// Copies a file or directory of the host, owned by root.
pub(super) async fn copy(vm: &Vm, host: &Path, guest: &str) -> Result<()> {
    copy::copy_to(vm.session(), host, guest, GuestUser::Root, copy::CopyPlacement::LikeCp).await
}

/// Runs a line of shell as root and reports its output line by line.
pub(super) async fn run(
    vm: &Vm,
    line: &str,
    env: &[(String, String)],
    progress: &ProgressSink,
) -> Result<()> {
    let mut command = vm.command("sh");
    command.args(["-e", "-c", line]).envs(env.iter().cloned()).sudo();
    if vm.backend().capabilities().guest {
        command.current_dir("/");
    }
    let mut child = command.spawn().await?;
    let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
    let last = OutputTail { lines: Mutex::default(), progress };
    let (status, stdout, stderr) =
        tokio::join!(child.wait(), last.follow(stdout), last.follow(stderr));
    let (status, stdout, stderr) = (status?, stdout?, stderr?);
    if status.success() {
        return Ok(());
    }
    let lines = recovered(last.lines.into_inner());
    let message = format!("the command failed with {status}");
    let error = Error::new(ErrorKind::CommandFailed, message).with_output(Output {
        status,
        stdout,
        stderr,
    });
    if lines.is_empty() {
        return Err(error);
    }
    Err(error.detail(Vec::from(lines).join("\n")))
}

/// The last lines of both streams, in the order of their arrival.
struct OutputTail<'a> {
    lines: Mutex<VecDeque<String>>,
    progress: &'a ProgressSink,
}

impl OutputTail<'_> {
    /// Reports each line of a stream. Returns the last `TAIL_BYTES` of the stream.
    async fn follow(&self, stream: Option<impl AsyncRead + Unpin>) -> Result<Vec<u8>> {
        let (mut end, mut line) = (Vec::new(), Vec::new());
        let Some(mut stream) = stream else { return Ok(end) };
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let length = stream.read(&mut chunk).await.map_err(|e| {
                Error::new(ErrorKind::ConnectionLost, "cannot read the step's output").source(e)
            })?;
            let bytes = &chunk[..length];
            end.extend_from_slice(bytes);
            end.drain(..end.len().saturating_sub(TAIL_BYTES));
            for byte in bytes {
                if *byte == b'\n' || line.len() >= LINE_BYTES {
                    self.report_line(&std::mem::take(&mut line));
                }
                if *byte != b'\n' {
                    line.push(*byte);
                }
            }
            if length == 0 {
                if !line.is_empty() {
                    self.report_line(&line);
                }
                return Ok(end);
            }
        }
    }

    fn report_line(&self, line: &[u8]) {
        // If a line was redrawn by carriage returns, only its last state counts.
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        let line = line.rsplit(|byte| *byte == b'\r').next().unwrap_or_default();
        let text = harmless(line);
        let mut lines = unpoisoned(&self.lines);
        if lines.len() == TAIL_LINES {
            lines.pop_front();
        }
        lines.push_back(text.clone());
        drop(lines);
        self.progress.send(Progress::Output(text));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    async fn told(stream: &[u8]) -> (Vec<String>, Vec<u8>) {
        let told = Arc::new(Mutex::new(Vec::new()));
        let sink = told.clone();
        let progress = ProgressSink::new(move |event| {
            if let Progress::Output(line) = event {
                sink.lock().unwrap().push(line);
            }
        });
        let last = OutputTail { lines: Mutex::default(), progress: &progress };
        let end = last.follow(Some(stream)).await.unwrap();
        let told = told.lock().unwrap().clone();
        (told, end)
    }

    #[tokio::test]
    async fn output_is_told_by_lines_and_cannot_reach_a_terminal_or_fill_memory() {
        let (lines, end) = told(b"one\r\n10%\r100%\r\n\x1b[2Jtwo\nrest").await;
        assert_eq!(lines[..2], ["one", "100%"]);
        assert!(lines[2].ends_with("two") && !lines[2].contains('\x1b'), "{lines:?}");
        assert_eq!(lines[3], "rest");
        assert!(end.starts_with(b"one") && end.ends_with(b"rest"));
        let (lines, end) = told(&vec![b'x'; 100_000]).await;
        assert!(lines.len() > 20 && lines.iter().all(|line| line.len() <= LINE_BYTES));
        assert_eq!(lines.iter().map(String::len).sum::<usize>(), 100_000, "nothing is lost");
        assert_eq!(end.len(), TAIL_BYTES);
    }
}
