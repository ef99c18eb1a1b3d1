//! The work inside the VM that builds a derived image: running a step and streaming its output, copying files as root,
//! and removing the VM's identity from its disk while that disk is saved as a layer.
//!
//! The fake backend, which fleetbox's own tests use, lacks the capability `guest`: it boots nothing, and runs commands
//! on the host. So the steps that change system files are skipped there.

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

/// How long the build VM may take from its first login to the end of its boot. If it has not finished by then, it is
/// used as it is.
const BOOT_END_TIMEOUT: Duration = Duration::from_mins(5);
/// How many lines of output the error for a failed step shows.
const TAIL_LINES: usize = 20;
/// How much of each output stream that error carries.
const TAIL_BYTES: usize = 64 * 1024;
/// A longer line is reported in parts.
const LINE_BYTES: usize = 4096;
const CHUNK_BYTES: usize = 16 * 1024;

/// Waits until systemd has finished booting. A start returns as soon as SSH responds, which can be earlier.
pub(super) async fn wait_for_boot(vm: &Vm) -> Result<()> {
    let script = "systemctl is-system-running --wait";
    crate::ssh::settle(vm.session(), script, BOOT_END_TIMEOUT).await
}

/// A checksum of the metadata of /boot and the other files that the boot depends on. While it stays the same, a new
/// layer can reuse the kernel that was already extracted from the image.
pub(super) async fn boot_checksum(vm: &Vm) -> Result<String> {
    as_root(vm, BOOT_FILES).await
}

/// Removes the VM's machine-id, host name and random seed from its disk, so that VMs made from the image do not share
/// them. Also flushes all writes.
pub(super) async fn remove_identity(vm: &Vm) -> Result<()> {
    as_root(vm, FORGET).await.map(drop)
}

/// Undoes [`remove_identity`] in the running VM.
pub(super) async fn restore_identity(vm: &Vm) -> Result<()> {
    as_root(vm, REMEMBER).await.map(drop)
}

/// With `is_on`, wraps apt so that `apt-get update` only warns about a package source that is gone. Otherwise removes
/// the wrapper. Debian archives a release's backports while its image still lists them, which would fail the step.
pub(super) async fn tolerate_dead_sources(vm: &Vm, is_on: bool) -> Result<()> {
    if vm.backend().capabilities().guest {
        let mode = if is_on { "on" } else { "off" };
        vm.script(packages::WRAP_APT).args([packages::APT.text, mode]).sudo().run().await?;
    }
    Ok(())
}

/// Runs a script as root and returns its output. Does nothing on the fake backend, where it would run on the host.
async fn as_root(vm: &Vm, script: Script) -> Result<String> {
    if !vm.backend().capabilities().guest {
        return Ok(String::new());
    }
    let output = vm.script(script).sudo().run().await?;
    Ok(output.stdout_text())
}

/// Copies a host file or directory into the guest, where root owns the copy.
pub(super) async fn copy(vm: &Vm, host: &Path, guest: &str) -> Result<()> {
    copy::copy_to(vm.session(), host, guest, GuestUser::Root, copy::CopyPlacement::LikeCp).await
}

/// Runs a shell command as root, and reports each line of its output as progress.
pub(super) async fn run(
    vm: &Vm,
    line: &str,
    env: &[(String, String)],
    progress: &ProgressSink,
) -> Result<()> {
    let mut command = vm.command("sh");
    command.args(["-e", "-c", line]).envs(env.iter().cloned()).sudo();
    if vm.backend().capabilities().guest {
        // On the fake backend, this would be the host's root directory.
        command.current_dir("/");
    }
    let mut child = command.spawn().await?;

    let stdout_stream = child.stdout.take();
    let stderr_stream = child.stderr.take();
    let tail = OutputTail { lines: Mutex::default(), progress };
    // Both streams are read while the command runs, so that its progress shows at once. The error gets the output
    // twice: each stream's last bytes for programs, and the last lines of both for the message.
    let (status, stdout, stderr) =
        tokio::join!(child.wait(), tail.follow(stdout_stream), tail.follow(stderr_stream));
    let output = Output { status: status?, stdout: stdout?, stderr: stderr? };
    if output.status.success() {
        return Ok(());
    }

    let message = format!("the command failed with {}", output.status);
    let error = Error::new(ErrorKind::CommandFailed, message).with_output(output);
    let lines = recovered(tail.lines.into_inner());
    if lines.is_empty() {
        return Err(error);
    }
    Err(error.detail(Vec::from(lines).join("\n")))
}

/// Reports a step's output as progress, and keeps its end for the error in case the step fails. The output comes from
/// the guest and can have any length, so everything that is kept is bounded.
struct OutputTail<'a> {
    /// The last lines of standard output and standard error, in the order in which they arrived.
    lines: Mutex<VecDeque<String>>,
    progress: &'a ProgressSink,
}

impl OutputTail<'_> {
    /// Reports each line of a stream until the stream ends. Returns its last [`TAIL_BYTES`].
    async fn follow(&self, stream: Option<impl AsyncRead + Unpin>) -> Result<Vec<u8>> {
        let Some(mut stream) = stream else { return Ok(Vec::new()) };
        let mut last_bytes: Vec<u8> = Vec::new();
        let mut line: Vec<u8> = Vec::new();
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let length = stream.read(&mut chunk).await.map_err(|e| {
                Error::new(ErrorKind::ConnectionLost, "cannot read the step's output").source(e)
            })?;
            if length == 0 {
                break;
            }
            let bytes = &chunk[..length];
            last_bytes.extend_from_slice(bytes);
            last_bytes.drain(..last_bytes.len().saturating_sub(TAIL_BYTES));

            for &byte in bytes {
                if byte == b'\n' || line.len() >= LINE_BYTES {
                    self.report_line(&line);
                    line.clear();
                }
                if byte != b'\n' {
                    line.push(byte);
                }
            }
        }

        if !line.is_empty() {
            self.report_line(&line);
        }
        Ok(last_bytes)
    }

    fn report_line(&self, line: &[u8]) {
        // A progress bar redraws its line with carriage returns. Only the last state is reported.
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
        let tail = OutputTail { lines: Mutex::default(), progress: &progress };
        let end = tail.follow(Some(stream)).await.unwrap();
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
