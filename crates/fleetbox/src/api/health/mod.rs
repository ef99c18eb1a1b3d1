//! Owns the health of a machine: the problems that its console and journal show since a given moment. It must not
//! decide what follows from them: a test does.

mod signs;

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub use self::signs::Ailment;
use crate::api::vm::Vm;
use crate::api::vm::info::State;
use crate::base::error::{ErrorKind, Result};
use crate::base::untrusted::console::{LineCutter, harmless, uncoloured};
use crate::engine::answer::LogPiece;
use crate::model::request::LogKind;

/// How long a guest may take to answer questions about its health. A healthy emulated guest answers in a second or two;
/// a guest whose journal is flooded takes longer.
const HEALTH_ANSWER: Duration = Duration::from_mins(5);
/// The most bytes of a console that are read, so that a guest cannot keep the reader busy forever.
const CONSOLE_BYTES_MAX: u64 = 256 * 1024 * 1024;
const PIECE_BYTES_MAX: u64 = 1024 * 1024;
/// The most lines of the journal that are searched for problems.
const LINES_MAX: usize = 500;
/// Far more than those lines need.
const JOURNAL_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// The most findings that are reported for one machine.
const FINDINGS_MAX: usize = 100;

/// A problem of a machine, from [`Vm::health`]. `Display` shows it on one line.
#[derive(Debug, Clone, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// The machine's name.
    pub vm: String,
    /// The kind of problem.
    pub ailment: Ailment,
    /// The guest's own message, without its time. Control characters are made visible.
    pub line: String,
    /// When it happened, if the guest's clocks tell.
    pub at: Option<SystemTime>,
}

/// The time is an estimate, and does not count.
impl PartialEq for Finding {
    fn eq(&self, other: &Self) -> bool {
        (&self.vm, self.ailment, &self.line) == (&other.vm, other.ailment, &other.line)
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}", self.vm, self.ailment, self.line)
    }
}

/// A moment in a machine's life, from [`Vm::health_mark`].
#[derive(Debug, Clone)]
pub struct HealthMark {
    at: SystemTime,
    /// When the guest's kernel began to count, by the host's clock.
    booted: Option<SystemTime>,
    console_bytes: u64,
    boot_id: Option<String>,
    /// The journal's cursor; `None` if the guest has no journal.
    journal: Option<String>,
}

/// Prints the boot id, the journal's cursor and the uptime. `--show-cursor` prints the cursor of the last entry shown, and
/// none if journald renames its files at that moment.
const MARK: &str = r#"cat /proc/sys/kernel/random/boot_id
for attempt in 1 2 3; do
    last=$(sudo -n journalctl -q -n 1 -o cat --show-cursor) && [ -z "$last" ] || break
done
printf '%s\n' "$last"; cat /proc/uptime"#;
const CURSOR: &str = "-- cursor: ";
/// The patterns of the journal's files (systemd-journald.service(8)).
const JOURNAL_FILES: &str = "/run/log/journal/*/* /var/log/journal/*/*";

impl Vm {
    /// Marks the present moment, from which [`Vm::health`] then looks for problems. This runs a command in the guest.
    ///
    /// # Errors
    /// If the guest does not answer. A guest without a journal is no error: its console is still checked.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// let mark = vm.health_mark().await?;
    /// vm.ssh("sudo modprobe shiny").await?;
    /// for finding in vm.health(&mark).await? {
    ///     eprintln!("{finding}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn health_mark(&self) -> Result<HealthMark> {
        let at = SystemTime::now();
        let console_bytes = self.log_length(LogKind::Console).await?;
        // The journal on the disk of a lean machine is that of another boot.
        let output = self
            .shell(if self.record().is_lean() {
                "cat /proc/sys/kernel/random/boot_id /proc/uptime"
            } else {
                MARK
            })
            .for_fleetbox()
            .timeout(HEALTH_ANSWER)
            .output()
            .await?;
        let text = output.stdout_text();
        let boot_id = text.lines().next().map(str::to_owned);
        let uptime = text.lines().next_back().and_then(seconds);
        let booted = uptime.and_then(|uptime| SystemTime::now().checked_sub(uptime));
        // The cursor follows the entry, which may be any text.
        let journal = text.lines().rev().take(2).find_map(|line| line.strip_prefix(CURSOR));
        let journal = journal.map(str::to_owned);
        Ok(HealthMark { at, booted, console_bytes, boot_id, journal })
    }

    /// Returns the guest's problems since `mark`, as shown by its console and by the lines of the kernel and systemd in
    /// its journal: panics, oopses, lockups, hung tasks, processes killed for lack of memory, crashes, failed units,
    /// ordering cycles, I/O errors and file systems that became read-only. Each problem is reported once, and at most a
    /// hundred are. Failures of the distribution's own upkeep, such as `apt-daily` and `fwupd-refresh`, are left out.
    ///
    /// The journal is read from a running guest; after a reboot it is that of the new boot. If the guest does not run
    /// or does not answer, only the console is checked.
    ///
    /// # Errors
    /// [`ErrorKind::Io`] if the console cannot be read; the errors of [`Command::run`](crate::Command::run) if a guest
    /// that answers cannot read its journal.
    pub async fn health(&self, mark: &HealthMark) -> Result<Vec<Finding>> {
        let mut seen = SeenSoFar {
            vm: self.label().to_owned(),
            zero: mark.booted,
            since: Some(mark.at),
            ..SeenSoFar::default()
        };
        let piece =
            |offset| self.engine().log(self.id(), LogKind::Console, offset, PIECE_BYTES_MAX);
        read_console(piece, mark.console_bytes, &mut seen).await.map_err(|e| self.mine(e))?;
        let is_dead = seen.findings.iter().any(|finding| finding.ailment == Ailment::Panic);
        if let Some(journal) = mark.journal.as_ref().filter(|_| !is_dead)
            && self.state().await? == State::Running
        {
            let journal = self.journal_since(mark.boot_id.as_deref(), journal).await?;
            seen.zero = Some(UNIX_EPOCH);
            journal.lines().for_each(|line| seen.look(line));
        }
        Ok(seen.findings)
    }

    /// The journal's lines that may show a problem; none if the guest does not answer.
    async fn journal_since(&self, boot_id: Option<&str>, cursor: &str) -> Result<String> {
        let script = journal_script(JOURNAL_FILES);
        let mut ask = self.command("sh");
        ask.args(["-c", &script, "sh", boot_id.unwrap_or_default(), cursor]);
        ask.sudo().for_fleetbox().timeout(HEALTH_ANSWER).output_limit_bytes(JOURNAL_BYTES_MAX);
        match ask.run().await {
            Ok(output) => Ok(output.stdout_text()),
            Err(e) if is_silence(e.kind()) => {
                log::debug!("cannot read the guest's journal: {}", e.report());
                Ok(String::new())
            }
            Err(e) => Err(e),
        }
    }
}

/// Returns a script that prints the suspicious lines. Its arguments are the boot id and the cursor of a mark.
///
/// journalctl silently leaves out a file that journald renames at that moment, so the script reads again if the names of
/// the `files` have changed. It succeeds even if journalctl fails: a guest with a failing disk still has a console.
fn journal_script(files: &str) -> String {
    format!(
        r#"read -r boot </proc/sys/kernel/random/boot_id
if [ "$boot" = "$1" ]; then since=--after-cursor=$2; else since=-b; fi
set -- {files}
for attempt in 1 2 3; do
    before=$*
    journalctl -q -o short-unix --no-hostname "$since" _TRANSPORT=kernel + _PID=1 |
        LC_ALL=C grep -m {LINES_MAX} -aE -e {}
    set -- {files}
    [ "$*" != "$before" ] || break
done"#,
        quoted(&signs::selection())
    )
}

/// Whether the error means that the guest has ended or does not answer.
fn is_silence(kind: ErrorKind) -> bool {
    use ErrorKind as K;
    matches!(
        kind,
        K::NotRunning
            | K::HolderDied
            | K::HolderUnavailable
            | K::Connect
            | K::ConnectionLost
            | K::TimedOut
    )
}

fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// The seconds that a line begins with, in brackets or not.
fn seconds(line: &str) -> Option<Duration> {
    let number = line.trim_start_matches(['[', ' ']).split([']', ' ']).next()?;
    Duration::try_from_secs_f64(number.parse().ok()?).ok()
}

#[derive(Default)]
struct SeenSoFar {
    /// The time from which the stamps of the lines count.
    zero: Option<SystemTime>,
    since: Option<SystemTime>,
    /// The lines that the journal has shown.
    timed: BTreeSet<String>,
    vm: String,
    findings: Vec<Finding>,
}

impl SeenSoFar {
    fn look(&mut self, line: &str) {
        let line = uncoloured(line);
        // Another boot counts from another time.
        self.zero.take_if(|_| line.contains("] Linux version "));
        let Some((ailment, essence)) = signs::sign(&line) else { return };
        let at = self.zero.zip(seconds(&line)).and_then(|(zero, stamp)| zero.checked_add(stamp));
        // The guest's clock may have jumped.
        let at = at.filter(|at| self.since <= Some(*at) && *at <= SystemTime::now());
        let finding =
            Finding { vm: self.vm.clone(), ailment, line: harmless(essence.as_bytes()), at };
        if let Some(known) = self.findings.iter_mut().find(|known| **known == finding) {
            // The journal's first time counts: unlike the console's, its clock is set right after a pause.
            let is_journal = self.zero == Some(UNIX_EPOCH);
            if is_journal && self.timed.insert(finding.line) {
                known.at = at.or(known.at);
            }
        } else if self.findings.len() < FINDINGS_MAX {
            self.timed.extend((self.zero == Some(UNIX_EPOCH)).then(|| finding.line.clone()));
            self.findings.push(finding);
        }
    }
}

/// Reads in pieces, so that a large console needs little memory. A console that is shorter than the mark is a new one,
/// from a later start of the machine.
async fn read_console<F: Future<Output = Result<LogPiece>>>(
    piece: impl Fn(u64) -> F,
    from: u64,
    seen: &mut SeenSoFar,
) -> Result<()> {
    let (mut offset, mut lines) = (from, LineCutter::default());
    for _ in 0..CONSOLE_BYTES_MAX / PIECE_BYTES_MAX {
        let LogPiece { bytes, end } = piece(offset).await?;
        offset = end;
        if bytes.is_empty() {
            break;
        }
        lines.take(&bytes, |line| seen.look(line));
    }
    seen.look(&lines.unfinished());
    Ok(())
}

/// Fuzzes the search for problems in the lines of a console or journal.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    for line in String::from_utf8_lossy(data).lines() {
        if let Some((_, essence)) = signs::sign(line) {
            assert!(line.contains(essence));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn read_file(path: &std::path::Path, from: u64, seen: &mut SeenSoFar) {
        let piece = |mut end| async move {
            Ok(LogPiece { bytes: crate::store::logs::from(path, &mut end, PIECE_BYTES_MAX)?, end })
        };
        crate::engine::now(read_console(piece, from, seen)).unwrap();
    }

    #[test]
    fn a_console_is_read_from_its_mark_on_and_each_line_told_once() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        writeln!(file, "[ 1.0] BUG: old").unwrap();
        let mark = file.as_file().metadata().unwrap().len();
        writeln!(file, "[ 2.0] BUG: new \x08x\x07").unwrap();
        writeln!(file, "[ 3.0] BUG: new \x08x\x07").unwrap();
        let mut seen = SeenSoFar { vm: "web".to_owned(), ..SeenSoFar::default() };
        read_file(file.path(), mark, &mut seen);
        seen.look("[  2.000000] kernel: BUG: new \x08x\x07");
        seen.look("1798345678.000000 BUG: new \x08x\x07");
        let lines: Vec<String> = seen.findings.iter().map(ToString::to_string).collect();
        assert_eq!(lines, ["web: a bug in the kernel: BUG: new ^Hx^G"]);
    }

    #[test]
    fn a_flood_is_bounded() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        for n in 0..1000 {
            writeln!(file, "[ 1.0] BUG: {n} {}", "x".repeat(10_000)).unwrap();
        }
        let mut seen = SeenSoFar::default();
        read_file(file.path(), 0, &mut seen);
        assert_eq!(seen.findings.len(), FINDINGS_MAX);
        assert!(seen.findings.iter().all(|f| f.line.len() <= 8192));
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the test runs the guest's script")]
    fn a_journal_is_read_again_if_a_file_was_renamed_meanwhile() {
        let dir = tempfile::tempdir().unwrap();
        // Lines that only look alike do not use up the limit.
        let lines =
            "[ 0.5] kernel: DEBUG: no bug\n".repeat(LINES_MAX) + "[ 1.0] kernel: BUG: seen\n";
        std::fs::write(dir.path().join("system.journal"), lines).unwrap();
        // The first reading meets the renaming, and shows nothing.
        let journalctl =
            "journalctl() { mv system.journal system@1.journal 2>/dev/null || cat *.journal; }";
        let script = format!("{journalctl}\n{}", journal_script("*.journal"));
        let mut shell = std::process::Command::new("sh");
        let output = shell.args(["-c", &script]).current_dir(&dir).output().unwrap();
        assert!(output.status.success());
        assert_eq!(String::from_utf8_lossy(&output.stdout), "[ 1.0] kernel: BUG: seen\n");
    }

    #[test]
    fn a_quote_survives_a_shell() {
        assert_eq!(quoted("a'b"), r"'a'\''b'");
    }
}
