//! Owns [`Recording`], and the [`Marks`] that go into one. It must not read a recording.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Mutex;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::Vm;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::untrusted::console::{LineCutter, harmless};
use crate::control::message::MemberAction;
use crate::engine::answer::FileRecording;
use crate::model::crash::{END_MARK, MARK_BYTES_MAX};
use crate::ssh::{ChildOutput, Stdio};

/// Defines `mark`, which waits for an answer. Its line may follow output that has no line end.
const PRELUDE: &str = r#"exec 8>&1 9<&0 </dev/null
mark() { printf '\nmark! %s\n' "$*" >&8; read -r _ <&9; }
cd "$1" && set -e && eval "shift 2; $2"
"#;
/// How much of a failed command's output its error has.
const TAIL_LINES: usize = 20;

/// The recording of a disk, from [`VmDisk::record`](crate::VmDisk::record). Its file has the format of Linux's
/// dm-log-writes, and is complete only after [`Recording::stop`].
#[derive(Debug)]
#[must_use = "the recording ends when this is dropped"]
pub struct Recording {
    file: FileRecording,
    marks: Marks,
}

impl Recording {
    pub(super) async fn begin(vm: &Vm, disk: &str, path: &Path, limit_mib: u32) -> Result<Self> {
        let file = vm
            .engine()
            .record_here(&vm.id(), disk, path, limit_mib)
            .await
            .map_err(|e| vm.mine(e))?;
        Ok(Self { file, marks: Marks::of(vm, disk, ".") })
    }

    /// Does [`Marks::add`].
    ///
    /// # Errors
    /// Those of [`Marks::add`].
    pub async fn mark(&self, text: impl Into<String>) -> Result<()> {
        self.marks.add(text).await
    }

    /// Completes the file, and returns its number of entries.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidSpec`] if the recording has outgrown its limit; [`ErrorKind::NotRunning`]; [`ErrorKind::Io`].
    pub async fn stop(self) -> Result<u64> {
        self.marks.end().await?;
        self.file.ended().await.map_err(|e| self.marks.vm.mine(e))
    }
}

/// Tells a recording what a program has acknowledged. A mark comes after all that the disk has done by then: it may be
/// late, and is never early.
#[derive(Debug, Clone)]
pub struct Marks {
    vm: Vm,
    disk: String,
    dir: &'static str,
}

impl Marks {
    pub(crate) fn of(vm: &Vm, disk: &str, dir: &'static str) -> Self {
        Self { vm: vm.clone(), disk: disk.to_owned(), dir }
    }

    /// Adds a mark: one line of at most 479 bytes. Call this after the program's answer.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidSpec`] for another text; [`ErrorKind::NotRunning`].
    pub async fn add(&self, text: impl Into<String>) -> Result<()> {
        let text = text.into();
        if text.len() > MARK_BYTES_MAX || text.contains(['\n', '\0']) || text == END_MARK {
            let message = format!("{:?} cannot be a mark", &text[..text.floor_char_boundary(40)]);
            return Err(self.vm.mine(Error::refused(
                message,
                format!("give one line of at most {MARK_BYTES_MAX} bytes"),
            )));
        }
        self.vm.act(MemberAction::Mark { disk: self.disk.clone(), text }).await
    }

    pub(crate) async fn end(&self) -> Result<()> {
        self.vm.act(MemberAction::Mark { disk: self.disk.clone(), text: END_MARK.to_owned() }).await
    }

    /// Runs a command with `sh -e` in the directory of the disk. Each line `mark TEXT` that it prints adds a mark. So does its
    /// shell function `mark TEXT`, which also waits until the mark is placed.
    ///
    /// # Errors
    /// [`ErrorKind::CommandFailed`], and those of [`Marks::add`].
    pub async fn shell(&self, line: &str) -> Result<()> {
        let mut command = self.vm.command("sh");
        command
            .args(["-c", PRELUDE, "sh", self.dir, line])
            .stdin(Stdio::Piped)
            .stdout(Stdio::Piped)
            .stderr(Stdio::Piped);
        let mut child = command.spawn().await?;
        let (mut input, tail) = (child.stdin.take(), Mutex::new(VecDeque::new()));
        let note = |line: String| {
            let mut tail = unpoisoned(&tail);
            tail.extend((!line.is_empty()).then_some(line));
            if tail.len() > TAIL_LINES {
                tail.pop_front();
            }
        };
        let (mut output, mut errors) =
            (OutputLines::of(child.stdout.take()), OutputLines::of(child.stderr.take()));
        let marks = async {
            while let Some(line) = output.next().await? {
                match (line.split_once(' '), &mut input) {
                    (Some(("mark", text)), _) => self.add(text).await?,
                    (Some(("mark!", text)), Some(input)) => {
                        self.add(text).await?;
                        input.write_all(b"\n").await?;
                    }
                    _ => note(line),
                }
            }
            Result::Ok(())
        };
        let noted = async {
            while let Some(line) = errors.next().await? {
                note(line);
            }
            Ok(())
        };
        let (.., status) = futures_util::future::try_join3(marks, noted, child.wait()).await?;
        if status.success() {
            return Ok(());
        }
        let tail = harmless(unpoisoned(&tail).make_contiguous().join("\n").as_bytes());
        Err(self.vm.mine(
            Error::new(ErrorKind::CommandFailed, format!("the command ended with {status}"))
                .detail(tail),
        ))
    }
}

/// The lines of a command's output. Long ones are cut.
pub(crate) struct OutputLines {
    output: Option<ChildOutput>,
    cutter: LineCutter,
    ready: VecDeque<String>,
}

impl OutputLines {
    pub(crate) fn of(output: Option<ChildOutput>) -> Self {
        Self { output, cutter: LineCutter::default(), ready: VecDeque::new() }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<String>> {
        let mut piece = [0; 1024];
        while let Some(output) = &mut self.output
            && self.ready.is_empty()
        {
            let count = output.read(&mut piece).await?;
            self.cutter.take(&piece[..count], |line| self.ready.push_back(line.to_owned()));
            if count == 0 {
                self.ready.extend(Some(self.cutter.unfinished()).filter(|rest| !rest.is_empty()));
                self.output = None;
            }
        }
        Ok(self.ready.pop_front())
    }
}
