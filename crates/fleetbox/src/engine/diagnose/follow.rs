//! Follows a console while its guest boots, and tracks the stages reached, the likely cause of a failure, and whether
//! the boot has ended.
//!
//! Nothing here waits. Callers poll [`Follower::advance`] at their own pace.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::cause::{CauseEvidence, CauseTracker};
use super::marks::{self, BootEndMessage};
use crate::base::outcome::boot::{BootCause, BootStage};
use crate::base::progress::Stage;
use crate::base::untrusted::console::LineCutter;
use crate::store::logs;

/// The most bytes of a console that are read at a time, so that a guest cannot keep the reader busy forever.
const READ_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Reads a console log incrementally, and accumulates what it shows about the boot.
#[derive(Debug)]
pub(crate) struct Follower {
    path: PathBuf,
    began: Instant,
    /// The position of the next unread byte.
    offset: u64,
    lines: LineCutter,
    /// The furthest stage so far.
    stage: Stage,
    /// Each stage's first appearance.
    seen: Vec<BootStage>,
    tracker: CauseTracker,
    /// The message that ended this boot, if one was seen.
    end_message: Option<BootEndMessage>,
    /// Set if a login prompt appeared without any output from cloud-init, which logs something in every boot.
    missing_cloud_init: Option<CauseEvidence>,
    /// When the console last grew.
    last_output: Instant,
    /// The number of lines so far that indicate progress. The default boot timeout is extended while it grows.
    progress_lines: u64,
    /// Whether the console is still showing the shutdown that precedes a reboot.
    in_previous_boot: bool,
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
            tracker: CauseTracker::default(),
            end_message: None,
            missing_cloud_init: None,
            last_output: Instant::now(),
            progress_lines: 0,
            in_previous_boot: false,
            is_reboot: false,
        }
    }

    /// Follows a reboot. It skips what the console already contains, and the shutdown that follows.
    pub(crate) fn for_next_boot(path: PathBuf) -> Self {
        Self {
            offset: path.metadata().map_or(0, |file| file.len()),
            in_previous_boot: true,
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

    /// The likely cause of a failure, and the console line that shows it.
    pub(crate) fn shown(&self) -> Option<&CauseEvidence> {
        let evidence = self.tracker.shown();
        // A guest that cloud-init never configured has neither an address nor a working sshd. Those two failures are
        // then only symptoms, and the missing cloud-init is the cause.
        let may_be_symptom = evidence.is_none_or(|evidence| {
            matches!(evidence.cause, BootCause::NoAddress | BootCause::SshDown)
        });
        if may_be_symptom { self.missing_cloud_init.as_ref().or(evidence) } else { evidence }
    }

    /// Whether the console shows that the boot can no longer succeed, as after a panic. In contrast, `has_finished`
    /// means that the boot ran to its end.
    pub(crate) fn is_over(&self) -> bool {
        self.tracker.is_over()
    }

    /// Whether the boot has ended and the console has been silent for this time. A start then stops waiting for a
    /// login.
    pub(crate) fn is_idle_for(&self, time: Duration) -> bool {
        self.has_finished() && self.last_output.elapsed() >= time
    }

    /// Like `is_idle_for`, but for a reboot, and waiting in an emergency shell counts as an end too. A panic does not,
    /// because the kernel may be set to reboot after it.
    pub(crate) fn has_stalled_for(&self, time: Duration) -> bool {
        // The previous boot may still have been finishing when the guest was told to reboot. Its last messages must not
        // count, so wait for the new kernel.
        let has_begun = self.seen.iter().any(|seen| seen.stage == Stage::Kernel);
        let has_ended = self.tracker.has_emergency_shell() || self.has_finished();
        has_begun && has_ended && self.last_output.elapsed() >= time
    }

    /// Whether the boot has reached its last message, even if services failed on the way.
    pub(crate) fn has_finished(&self) -> bool {
        match self.end_message {
            None => false,
            Some(BootEndMessage::CloudInit) => true,
            // The prompt may appear while cloud-init is still running.
            Some(BootEndMessage::Login) => !self.runs_cloud_init(),
        }
    }

    fn runs_cloud_init(&self) -> bool {
        let stages = [Stage::CloudInitLocal, Stage::CloudInit];
        self.seen.iter().any(|seen| stages.contains(&seen.stage))
    }

    pub(super) fn progress_lines(&self) -> u64 {
        self.progress_lines
    }

    pub(crate) fn has_read_nothing(&self) -> bool {
        self.offset == 0
    }

    /// Reads the console's new bytes. Returns the stage if a later one was reached.
    pub(crate) fn advance(&mut self) -> io::Result<Option<Stage>> {
        let before = self.stage;
        let bytes = logs::from(&self.path, &mut self.offset, READ_BYTES_MAX)?;
        if !bytes.is_empty() {
            self.last_output = Instant::now();
        }
        self.feed(&bytes);

        // A prompt does not end with a newline, so the unfinished line is checked too.
        let prompt = self.lines.unfinished();
        self.tracker.scan_line(&prompt);
        self.check_for_end(&prompt);

        Ok((self.stage != before).then_some(self.stage))
    }

    fn feed(&mut self, bytes: &[u8]) {
        // Move the line cutter out for the call, because the callback borrows all of `self`.
        let mut lines = std::mem::take(&mut self.lines);
        lines.take(bytes, |line| self.process_line(line));
        self.lines = lines;
    }

    /// Records the message if the line is one that ends a boot.
    fn check_for_end(&mut self, line: &str) {
        let message = marks::end_message(line);
        // cloud-init's final message outranks the prompt, in whichever order they appear.
        self.end_message = self.end_message.max(message);

        if message == Some(BootEndMessage::Login) && !self.runs_cloud_init() && !self.is_reboot {
            let line = line.trim().to_owned();
            self.missing_cloud_init = Some(CauseEvidence { cause: BootCause::NoCloudInit, line });
        }
    }

    fn process_line(&mut self, line: &str) {
        // A mark is a known text that shows which stage the boot has reached.
        let mark = marks::mark(line);
        if self.in_previous_boot {
            // The new boot begins with the first line that shows a stage. systemd's lines do not count, because it also
            // logs during the shutdown.
            if mark.is_none_or(|mark| mark.stage == Stage::Init) {
                return;
            }
            self.in_previous_boot = false;
        }

        // While systemd waits for a job, it keeps printing one of these lines with the elapsed time. That is not
        // progress.
        let is_waiting = line.contains("A start job is running") || line.contains(" running (");
        if !is_waiting && !line.trim().is_empty() {
            self.progress_lines += 1;
        }
        self.tracker.scan_line(line);
        self.check_for_end(line);

        let Some(mark) = mark else { return };
        // A kernel banner means that the guest is booting again, so an earlier end no longer applies.
        if mark.stage == Stage::Kernel {
            self.end_message = None;
        }
        // cloud-init was not missing after all, or gets another chance in the new boot.
        if matches!(mark.stage, Stage::Kernel | Stage::CloudInitLocal | Stage::CloudInit) {
            self.missing_cloud_init = None;
        }

        if self.seen.iter().any(|seen| seen.stage == mark.stage) {
            return;
        }
        // Services start in parallel, so stages can appear out of order. The reported stage never goes back.
        self.stage = self.stage.max(mark.stage);
        self.seen.push(BootStage {
            stage: mark.stage,
            guest_clock: mark.guest_clock,
            since_power_on: Some(self.began.elapsed()),
        });
    }
}

/// The stages and the cause that a complete console shows.
pub(super) fn read(console: &[u8]) -> (Vec<BootStage>, Option<CauseEvidence>) {
    let mut follower = Follower::new(PathBuf::new());
    follower.feed(console);
    // Complete the last line, which may be a prompt.
    follower.feed(b"\n");

    let evidence = follower.shown().cloned();
    let mut stages = follower.seen;
    // The host's times only mean something if the console was followed live.
    for stage in &mut stages {
        stage.since_power_on = None;
    }
    (stages, evidence)
}

/// Checks that a console gives the same result in pieces as in one go, and that the follower's memory stays bounded.
#[cfg(feature = "unstable-fuzz")]
pub(super) fn fuzz(console: &[u8]) {
    let (whole, shown) = read(console);
    let mut follower = Follower::new(PathBuf::new());
    let piece_bytes = usize::from(console.first().copied().unwrap_or(0)) + 1;
    for piece in console.chunks(piece_bytes) {
        follower.feed(piece);
    }
    follower.feed(b"\n");
    let stages =
        |seen: &[BootStage]| seen.iter().map(|s| (s.stage, s.guest_clock)).collect::<Vec<_>>();
    assert_eq!(stages(&follower.seen), stages(&whole));
    assert_eq!(follower.shown(), shown.as_ref());
    // Each stage is kept once, and so is one line.
    let mut kinds: Vec<_> = whole.iter().map(|seen| seen.stage).collect();
    kinds.sort_unstable();
    kinds.dedup();
    assert_eq!(kinds.len(), whole.len());
    assert!(shown.is_none_or(|shown| shown.line.chars().count() <= super::cause::LINE_CHARS_MAX));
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
        assert!(
            follower.is_idle_for(Duration::ZERO) && !follower.is_idle_for(Duration::from_mins(1))
        );
    }

    #[test]
    fn a_silent_shutdown_is_no_stalled_reboot() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let mut follower = Follower::for_next_boot(file.path().to_owned());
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
