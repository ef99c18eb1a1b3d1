//! Notices a reset that nobody has asked for, and says so on the VM's console, where the health check finds it.
//!
//! A VMM reports a triple fault in the same way as a reboot. But a kernel announces every reboot that it carries out on
//! its console, and the holder (this process) knows when it has pressed the reset button itself. Any other reset is
//! unexpected.

use std::io::{self, Write};
use std::path::PathBuf;

use memchr::memmem;
use rustix::fs::OFlags;

use crate::base::untrusted::console::{KERNEL_PANIC, UNEXPECTED_RESET};
use crate::model::vz::REBOOT_MARK;
use crate::store::logs;
use crate::sys::nofollow;

/// The texts that precede a deliberate reset. The kernel prints its own even on a quiet console (`kernel/reboot.c`,
/// `drivers/tty/sysrq.c`, `drivers/watchdog/softdog.c`). systemd's messages count too, in case the kernel's
/// are silenced.
const ANNOUNCEMENTS: [&str; 9] = [
    "reboot: Restarting system",
    "reboot: machine restart",
    "sysrq: Resetting",
    "sysrq: SysRq : Resetting",
    "softdog: Initiating system reboot",
    // The health check reports the panic itself.
    KERNEL_PANIC,
    "reboot.target",
    "systemd-shutdown[1]: ",
    REBOOT_MARK,
];
/// A kexec shuts down without a reset, so the messages before this line do not explain a later one.
const KEXEC: &str = "kexec_core: Starting new kernel";
/// The texts that show that a boot has got past its firmware, besides a kernel's timestamps.
const SIGNS_OF_LINUX: [&str; 4] = ["Linux version ", "Cloud-init v. ", "fleetbox init", " login: "];
/// How much of the console's end is searched. A panic's traces follow its announcement.
const SEARCHED_BYTES: u64 = 1 << 20;

/// The button counts as pressed from the holder's request for a reset until the VMM reports that reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ResetButton {
    Released,
    Pressed,
}

/// Tells the expected resets of one VMM from the unexpected ones.
pub(super) struct ResetWatch {
    console: PathBuf,
    /// Where the current boot's output begins in the console.
    boot_offset: u64,
    /// Whether the guest still runs the boot that it was saved in, of which this console shows nothing.
    is_restored: bool,
}

impl ResetWatch {
    pub(super) fn new(console: PathBuf, is_restored: bool) -> Self {
        // The console may begin with the boots of a VMM that this one has replaced.
        let boot_offset = console.metadata().map_or(0, |file| file.len());
        Self { console, boot_offset, is_restored }
    }

    /// Writes a line to the console if the reset that has just happened was unexpected.
    pub(super) fn note_reset(&mut self, button: ResetButton) -> io::Result<()> {
        let length = self.console.metadata()?.len();
        // Read the end of this boot's output. The read also advances `boot_offset` to where the next boot begins.
        self.boot_offset = self.boot_offset.max(length.saturating_sub(SEARCHED_BYTES));
        let output = logs::from(&self.console, &mut self.boot_offset, SEARCHED_BYTES)?;
        let was_restored = std::mem::take(&mut self.is_restored);
        // Firmware resets the machine too: SeaBIOS after each reboot, and OVMF when it has changed a setting.
        let has_run_linux = was_restored || shows_linux(&output);
        let last_boot = &output[memmem::rfind(&output, KEXEC.as_bytes()).unwrap_or(0)..];
        let is_requested =
            button == ResetButton::Pressed || contains_any(last_boot, &ANNOUNCEMENTS);
        if is_requested || !has_run_linux {
            return Ok(());
        }
        // The VMM appends too, so neither overwrites the other.
        let mut console = nofollow::open_file(&self.console, OFlags::WRONLY | OFlags::APPEND)?;
        console.write_all(format!("\n{UNEXPECTED_RESET}\n").as_bytes())
    }
}

fn contains_any(output: &[u8], texts: &[&str]) -> bool {
    texts.iter().any(|text| memmem::find(output, text.as_bytes()).is_some())
}

fn shows_linux(output: &[u8]) -> bool {
    let has_timestamp = |line: &[u8]| {
        let inside = line.strip_prefix(b"[").unwrap_or_default();
        inside.trim_ascii_start().first().is_some_and(u8::is_ascii_digit)
    };
    contains_any(output, &SIGNS_OF_LINUX) || output.split(|byte| *byte == b'\n').any(has_timestamp)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOOT: &str = "[    0.000000] Linux version 6.1.0\r\n";
    const REBOOT: &str = "[   20.100000] reboot: Restarting system\r\n";
    const FIRMWARE: &str = "\x1b[2JSeaBIOS (version 1.16.2)\r\n";
    const BUTTON: &str = "the holder presses the button";

    /// Each text is what the console shows before one more reset. Returns which resets are reported.
    fn reported(is_restored: bool, outputs: &[&str]) -> Vec<bool> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("console.log");
        let mut console = std::fs::File::options().create(true).append(true).open(&path).unwrap();
        let mut watch = ResetWatch::new(path.clone(), is_restored);
        let mut reports = Vec::new();
        for output in outputs {
            console.write_all(output.as_bytes()).unwrap();
            let button =
                if output.ends_with(BUTTON) { ResetButton::Pressed } else { ResetButton::Released };
            watch.note_reset(button).unwrap();
            let text = std::fs::read_to_string(&path).unwrap();
            reports.push(!output.is_empty() && text.trim_end().ends_with(UNEXPECTED_RESET));
        }
        reports
    }

    #[test]
    fn a_silent_reset_is_reported_and_an_announced_one_is_not() {
        let rebooted = [BOOT, REBOOT].concat();
        assert_eq!(reported(false, &[BOOT, &rebooted, BOOT]), [true, false, true]);
        assert_eq!(reported(true, &["\n", FIRMWARE]), [true, false]);
        assert_eq!(reported(true, &["[ 9.0] sysrq: Resetting\r\n"]), [false]);
        let kexec = format!("[ 9.0] systemd-shutdown[1]: Syncing\r\n[ 9.1] {KEXEC}\r\n{BOOT}");
        assert_eq!(reported(true, &[&kexec]), [true]);
    }

    #[test]
    fn the_button_and_the_firmware_may_reset() {
        let pressed = [BOOT, BUTTON].concat();
        assert_eq!(
            reported(false, &[FIRMWARE, &pressed, FIRMWARE, BOOT]),
            [false, false, false, true]
        );
    }

    #[test]
    fn a_quiet_boot_and_a_flooded_console_are_judged_too() {
        let flood = "x".repeat(3 << 20);
        let quiet = "\r\nweb login: ";
        assert_eq!(reported(true, &[&(flood + REBOOT), quiet]), [false, true]);
    }
}
