//! Owns following a console while its guest boots: it reads new lines and keeps the stages and the likely cause of a
//! failure. It must not wait: callers decide when to read again.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::cause::{ShownCause, Suspicion};
use super::marks::{self, LastWord};
use crate::base::outcome::boot::{BootCause, BootStage};
use crate::base::progress::Stage;
use crate::base::untrusted::console::LineCutter;
use crate::store::logs;

/// The most bytes of a console that are read at a time, so that a guest cannot keep the reader busy forever.
const READ_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Follows a console and reports the stage that the boot has reached.
#[derive(Debug)]
pub(crate) struct Follower {
    path: PathBuf,
    began: Instant,
    offset: u64,
    lines: LineCutter,
    stage: Stage,
    seen: Vec<BootStage>,
    suspicion: Suspicion,
    /// The message that ended this boot, if one was seen.
    last_word: Option<LastWord>,
    /// Set if the boot ended without a word of cloud-init, which says something in each boot.
    unconfigured: Option<ShownCause>,
    /// When the console last had something new.
    heard: Instant,
    /// The number of lines that show progress.
    steps: u64,
    /// Whether the lines are still those of the boot before.
    is_early: bool,
    /// Whether the guest has booted before. It does not need cloud-init then, and a test may have removed it.
    is_reboot: bool,
}

impl Follower {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self {
            path,
            began: Instant::now(),
            offset: 0,
            lines: LineCutter::default(),
            stage: Stage::Firmware,
            seen: Vec::new(),
            suspicion: Suspicion::default(),
            last_word: None,
            unconfigured: None,
            heard: Instant::now(),
            steps: 0,
            is_early: false,
            is_reboot: false,
        }
    }

    /// Follows the boot that has not begun yet on this console.
    pub(crate) fn of_next_boot(path: PathBuf) -> Self {
        Self {
            offset: path.metadata().map_or(0, |file| file.len()),
            is_early: true,
            is_reboot: true,
            ..Self::new(path)
        }
    }

    /// The furthest stage the console shows.
    pub(crate) fn stage(&self) -> Stage {
        self.stage
    }

    /// All stages that were seen, with their times.
    pub(crate) fn seen(&self) -> &[BootStage] {
        &self.seen
    }

    /// The likely cause of a failure. A guest that nothing configured has neither an address nor a working sshd, so these
    /// two are no causes then.
    pub(crate) fn shown(&self) -> Option<&ShownCause> {
        match self.suspicion.shown() {
            Some(shown) if !matches!(shown.cause, BootCause::NoAddress | BootCause::SshDown) => {
                Some(shown)
            }
            shown => self.unconfigured.as_ref().or(shown),
        }
    }

    /// Whether the console shows that the boot can no longer succeed.
    pub(crate) fn is_over(&self) -> bool {
        self.suspicion.is_over()
    }

    /// Whether the boot has ended and the console has been silent for this time.
    pub(crate) fn rests_for(&self, time: Duration) -> bool {
        self.has_finished() && self.heard.elapsed() >= time
    }

    /// Whether the boot has ended, or waits in an emergency shell, and the console has been silent for this time. A
    /// panic does not count, because the kernel may be set to reboot after it.
    pub(crate) fn has_stalled_for(&self, time: Duration) -> bool {
        // The boot before may still have been ending when its guest was told to reboot.
        let has_begun = self.seen.iter().any(|seen| seen.stage == Stage::Kernel);
        let has_ended = self.suspicion.has_emergency_shell() || self.has_finished();
        has_begun && has_ended && self.heard.elapsed() >= time
    }

    /// Whether the boot has ended, successfully or not.
    pub(crate) fn has_finished(&self) -> bool {
        match self.last_word {
            None => false,
            Some(LastWord::CloudInit) => true,
            Some(LastWord::Login) => !self.runs_cloud_init(),
        }
    }

    fn runs_cloud_init(&self) -> bool {
        let stages = [Stage::CloudInitLocal, Stage::CloudInit];
        self.seen.iter().any(|seen| stages.contains(&seen.stage))
    }

    pub(super) fn steps(&self) -> u64 {
        self.steps
    }

    pub(crate) fn has_read_nothing(&self) -> bool {
        self.offset == 0
    }

    /// Reads the console's new bytes. Returns the stage if a later one was reached.
    pub(crate) fn advance(&mut self) -> io::Result<Option<Stage>> {
        let before = self.stage;
        let bytes = logs::from(&self.path, &mut self.offset, READ_BYTES_MAX)?;
        if !bytes.is_empty() {
            self.heard = Instant::now();
        }
        self.take(&bytes);
        // A prompt has no end of line, so the unfinished line is checked, too.
        let prompt = self.lines.unfinished();
        self.suspicion.look(&prompt);
        self.note_end(&prompt);
        Ok((self.stage != before).then_some(self.stage))
    }

    fn take(&mut self, bytes: &[u8]) {
        let mut lines = std::mem::take(&mut self.lines);
        lines.take(bytes, |line| self.line(line));
        self.lines = lines;
    }

    fn note_end(&mut self, line: &str) {
        let word = marks::last_word(line);
        self.last_word = self.last_word.max(word);
        if word == Some(LastWord::Login) && !self.runs_cloud_init() && !self.is_reboot {
            let (cause, line) = (BootCause::NoCloudInit, line.trim().to_owned());
            self.unconfigured = Some(ShownCause { cause, line });
        }
    }

    fn line(&mut self, line: &str) {
        // systemd also speaks while it shuts down.
        self.is_early =
            self.is_early && marks::mark(line).is_none_or(|mark| mark.stage == Stage::Init);
        if self.is_early {
            return;
        }
        // systemd repeats one of these while it waits for a job, with the time in parentheses.
        let is_waiting =
            ["A start job is running", " running ("].iter().any(|it| line.contains(it));
        self.steps += u64::from(!is_waiting && !line.trim().is_empty());
        self.suspicion.look(line);
        self.note_end(line);
        let Some(mark) = marks::mark(line) else { return };
        if mark.stage == Stage::Kernel {
            // The guest boots again.
            self.last_word = None;
        }
        if matches!(mark.stage, Stage::Kernel | Stage::CloudInitLocal | Stage::CloudInit) {
            self.unconfigured = None;
        }
        if self.seen.iter().any(|seen| seen.stage == mark.stage) {
            return;
        }
        self.stage = self.stage.max(mark.stage);
        let since_power_on = Some(self.began.elapsed());
        self.seen.push(BootStage { stage: mark.stage, guest_clock: mark.guest, since_power_on });
    }
}

/// The stages and the cause that a whole console shows, without the host's times.
pub(super) fn read(console: &[u8]) -> (Vec<BootStage>, Option<ShownCause>) {
    let mut follower = Follower::new(PathBuf::new());
    follower.take(console);
    follower.take(b"\n");
    let shown = follower.shown().cloned();
    let mut seen = follower.seen;
    for stage in &mut seen {
        stage.since_power_on = None::<Duration>;
    }
    (seen, shown)
}

/// Checks that a console gives the same result in pieces as in one go, and that little of it is kept.
#[cfg(feature = "unstable-fuzz")]
pub(super) fn fuzz(console: &[u8]) {
    let (whole, shown) = read(console);
    let mut follower = Follower::new(PathBuf::new());
    let piece_bytes = usize::from(console.first().copied().unwrap_or(0)) + 1;
    for piece in console.chunks(piece_bytes) {
        follower.take(piece);
    }
    follower.take(b"\n");
    let stages =
        |seen: &[BootStage]| seen.iter().map(|s| (s.stage, s.guest_clock)).collect::<Vec<_>>();
    assert_eq!(stages(&follower.seen), stages(&whole));
    assert_eq!(follower.shown(), shown.as_ref());
    // Each stage is kept once, and so is one line.
    let mut kinds: Vec<_> = whole.iter().map(|seen| seen.stage).collect();
    kinds.sort_unstable();
    kinds.dedup();
    assert_eq!(kinds.len(), whole.len());
    assert!(shown.is_none_or(|shown| shown.line.chars().count() <= super::cause::LINE_CHARS));
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn stages_only_move_forward_and_lines_may_come_in_pieces() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let mut follower = Follower::new(file.path().to_owned());
        assert_eq!(follower.advance().unwrap(), None);
        file.write_all(b"[ 0.0] Linux version 6.1\n[ 1.0] syst").unwrap();
        assert_eq!(follower.advance().unwrap(), Some(Stage::Kernel));
        file.write_all(b"emd[1]: hello\n").unwrap();
        assert_eq!(follower.advance().unwrap(), Some(Stage::Init));
        file.write_all(b"Cloud-init v. 22.4 running 'init' at x\nLinux version 6.1\n").unwrap();
        assert_eq!(follower.advance().unwrap(), Some(Stage::CloudInit));
        assert_eq!(follower.stage(), Stage::CloudInit);
        assert_eq!(follower.seen().len(), 3);
        assert_eq!(follower.seen()[1].guest_clock, Some(Duration::from_secs(1)));
        assert!(!follower.is_over());
    }

    #[test]
    fn a_boot_is_over_with_its_last_words_unless_another_begins() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let mut follower = Follower::new(file.path().to_owned());
        let mut finished_after = |bytes: &[u8]| {
            file.write_all(bytes).unwrap();
            follower.advance().unwrap();
            follower.has_finished()
        };
        assert!(!finished_after(
            b"[ 0.0] Linux version 6.1\nDebian GNU/Linux 12 web ttyS0\n\nweb lo"
        ));
        assert!(finished_after(b"gin: "));
        assert!(!finished_after(b"\nCloud-init v. 22.4.2 running 'modules:final' at x\n"));
        assert!(!finished_after(b"[ 0.0] Linux version 6.1\n"));
        assert!(finished_after(
            b"[ 9.1] cloud-init[9]: Cloud-init v. 22.4.2 finished at x. Up 9.1 seconds\n"
        ));
        assert!(follower.rests_for(Duration::ZERO) && !follower.rests_for(Duration::from_mins(1)));
    }

    #[test]
    fn a_silent_shutdown_is_no_stalled_reboot() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let mut follower = Follower::of_next_boot(file.path().to_owned());
        let mut stalls_after = |bytes: &[u8]| {
            file.write_all(bytes).unwrap();
            follower.advance().unwrap();
            follower.has_stalled_for(Duration::ZERO)
        };
        assert!(!stalls_after(b"web login: "));
        assert!(!stalls_after(b"\n[ 0.0] Linux version 6.1\nKernel panic - not syncing: x\n"));
        assert!(stalls_after(b"ALERT! LABEL=x does not exist. Dropping to a shell!\n"));
    }

    #[test]
    fn a_boot_that_ends_without_cloud_init_says_so() {
        let cause = |console: &[u8]| read(console).1.map(|shown| shown.cause);
        let ssh = b"[ 0.0] Linux version 6\n[FAILED] Failed to start ssh.service - OpenBSD\n";
        assert_eq!(cause(ssh), Some(BootCause::SshDown));
        let ended = [&ssh[..], b"web login: "].concat();
        assert_eq!(cause(&ended), Some(BootCause::NoCloudInit));
        let ran = [&ssh[..], b"Cloud-init v. 22.4 running 'init' at x\nweb login: "].concat();
        assert_eq!(cause(&ran), Some(BootCause::SshDown));
        let failed = [b"[FAILED] Failed to start cloud-init.service\n", &ended[..]].concat();
        assert_eq!(cause(&failed), Some(BootCause::CloudInit));
        let again = [&ended[..], b"\n[ 0.0] Linux version 6\n"].concat();
        assert_eq!(cause(&again), Some(BootCause::SshDown));
    }

    #[test]
    fn a_prompt_without_an_end_of_line_is_seen() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let mut follower = Follower::new(file.path().to_owned());
        file.write_all(b"BusyBox v1.35.0 built-in shell (ash)\n\n(initramfs) ").unwrap();
        follower.advance().unwrap();
        assert!(follower.is_over());
    }

    #[test]
    fn an_endless_line_hides_no_later_one() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(&vec![b'x'; 1 << 20]).unwrap();
        let mut follower = Follower::new(file.path().to_owned());
        follower.advance().unwrap();
        file.write_all(b"\n[ 1.0] Linux version 6\n").unwrap();
        assert_eq!(follower.advance().unwrap(), Some(Stage::Kernel));
    }

    #[test]
    fn a_whole_console_is_read_without_the_hosts_times() {
        let (seen, shown) = read(b"[ 0.0] Linux version 6\r\n[ 2.0] Kernel panic - not syncing: x");
        assert_eq!(seen.len(), 1);
        assert_eq!(seen[0].since_power_on, None);
        assert_eq!(shown.unwrap().cause, BootCause::Panic);
    }
}
