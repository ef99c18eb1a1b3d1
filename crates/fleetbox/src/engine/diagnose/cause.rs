//! Recognizes known boot failures in console lines, and picks the most likely root cause.
//!
//! One failure often leads to others: a missing root device ends in a kernel panic. So the patterns are ranked, with
//! causes before their consequences. `follow` supplies the lines, and nothing here does I/O.

use crate::base::outcome::boot::BootCause;

/// A line that is kept as evidence is cut to this length.
pub(super) const LINE_CHARS_MAX: usize = 300;

/// The patterns of each cause, from the highest rank to the lowest. A line matches if it contains all strings of a
/// pattern.
///
/// The strings are from the kernel (`init/do_mounts.c`, `mm/oom_kill.c`, `kernel/panic.c`), initramfs-tools'
/// `scripts/local`, dracut, EDK II, shim, GRUB, systemd's units and cloud-init's log lines.
const CAUSE_PATTERNS: &[(BootCause, &[&str])] = &[
    (BootCause::SecureBoot, &["error: ", "bad shim", "signature"]),
    (BootCause::SecureBoot, &["BdsDxe: failed to load", "Access Denied"]),
    (BootCause::SecureBoot, &["Verification failed: (0x1A) Security Violation"]),
    (BootCause::NoRootDevice, &["VFS: Unable to mount root fs"]),
    (BootCause::NoRootDevice, &["VFS: Cannot open root device"]),
    (BootCause::NoRootDevice, &["Gave up waiting for root"]),
    (BootCause::NoRootDevice, &["ALERT!", "does not exist"]),
    (BootCause::NoRootDevice, &["dracut", "Could not boot"]),
    (BootCause::NoRootDevice, &["fleetbox init: cannot mount /dev/"]),
    // From `guest/identity/disk.py`.
    (BootCause::Identity, &["fleetbox: cannot set this VM's identity: "]),
    (BootCause::Init, &["fleetbox init: "]),
    (BootCause::OutOfMemory, &["System is deadlocked on memory"]),
    (BootCause::OutOfMemory, &["Out of memory and no killable processes"]),
    (BootCause::OutOfMemory, &["Out of memory: Killed process"]),
    (BootCause::OutOfMemory, &["Memory cgroup out of memory"]),
    (BootCause::OutOfMemory, &["Initramfs unpacking failed: write error"]),
    (BootCause::Panic, &["Kernel panic - not syncing"]),
    (BootCause::EmergencyShell, &["You are in emergency mode"]),
    (BootCause::EmergencyShell, &["You are in rescue mode"]),
    (BootCause::EmergencyShell, &["Entering emergency mode"]),
    (BootCause::EmergencyShell, &["Cannot open access to console, the root account is locked"]),
    (BootCause::EmergencyShell, &["(initramfs)"]),
    (BootCause::EmergencyShell, &["Dropping to a shell!"]),
    (BootCause::CloudInit, &["Failed to start", "cloud-init"]),
    (BootCause::CloudInit, &["Failed to start", "cloud-config"]),
    (BootCause::CloudInit, &["Failed to start", "cloud-final"]),
    (BootCause::CloudInit, &["cloud-init[", "Traceback"]),
    (BootCause::CloudInit, &["cloud-init[", "[ERROR]"]),
    (BootCause::CloudInit, &["cloud-init[", "CRITICAL"]),
    (BootCause::CloudInit, &["cloud-init[", "[WARNING]: Failed"]),
    (BootCause::CloudInit, &["cloud-init[", "failed to parse"]),
    (BootCause::CloudInit, &["Cloud-init v. ", "DataSourceNone"]),
    (BootCause::NoAddress, &["Failed to start", "systemd-networkd"]),
    (BootCause::NoAddress, &["Failed to start", "networking.service"]),
    (BootCause::NoAddress, &["Failed to start", "NetworkManager"]),
    (BootCause::NoAddress, &["systemd-networkd-wait-online", "Timeout occurred"]),
    (BootCause::SshDown, &["Failed to start", "ssh.service"]),
    (BootCause::SshDown, &["Failed to start", "sshd.service"]),
    (BootCause::SshDown, &["Failed to start", "OpenBSD Secure Shell"]),
    (BootCause::SshDown, &["Failed to start", "OpenSSH server"]),
];

/// A cause and the line that shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CauseEvidence {
    pub cause: BootCause,
    pub line: String,
}

/// The causes that the line shows, the highest rank first.
fn causes(line: &str) -> impl Iterator<Item = BootCause> {
    CAUSE_PATTERNS
        .iter()
        .filter(|(_, parts)| parts.iter().all(|part| line.contains(part)))
        .map(|(cause, _)| *cause)
}

/// The cause's position in [`CAUSE_PATTERNS`]. A lower position is more likely to be the root cause.
fn position(cause: BootCause) -> Option<usize> {
    CAUSE_PATTERNS.iter().position(|(known, _)| *known == cause)
}

/// Whether a boot never continues after this failure.
fn is_fatal(cause: BootCause) -> bool {
    matches!(cause, BootCause::Panic | BootCause::EmergencyShell | BootCause::SecureBoot)
}

/// Keeps the line that shows the most likely cause so far.
#[derive(Debug, Default)]
pub(super) struct CauseTracker {
    best: Option<CauseEvidence>,
    is_over: bool,
    has_emergency_shell: bool,
}

impl CauseTracker {
    pub(super) fn scan_line(&mut self, line: &str) {
        let Some(cause) = causes(line).next() else { return };

        // One line can show several causes. "Kernel panic - not syncing: VFS: Unable to mount root fs" is reported as a
        // missing root device, but it is the panic that ends the boot. So these two flags consider every match.
        self.is_over |= causes(line).any(is_fatal);
        self.has_emergency_shell |= causes(line).any(|cause| cause == BootCause::EmergencyShell);

        // Only a higher rank replaces the evidence, so the earliest line of a cause is the one that is kept.
        if self.best.as_ref().is_none_or(|best| position(cause) < position(best.cause)) {
            let line = line.trim().chars().take(LINE_CHARS_MAX).collect();
            self.best = Some(CauseEvidence { cause, line });
        }
    }

    /// The most likely cause so far.
    pub(super) fn shown(&self) -> Option<&CauseEvidence> {
        self.best.as_ref()
    }

    /// Whether the guest has opened an emergency shell, even if another cause ranks higher.
    pub(super) fn has_emergency_shell(&self) -> bool {
        self.has_emergency_shell
    }

    /// Whether the boot can no longer succeed.
    pub(super) fn is_over(&self) -> bool {
        self.is_over
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cause(lines: &[&str]) -> Option<BootCause> {
        let mut tracker = CauseTracker::default();
        for line in lines {
            tracker.scan_line(line);
        }
        tracker.shown().map(|shown| shown.cause)
    }

    #[test]
    fn lines_show_causes() {
        for (line, expected) in [
            ("[ 3.1] VFS: Unable to mount root fs on unknown-block(0,0)", BootCause::NoRootDevice),
            ("ALERT!  LABEL=nope does not exist.  Dropping to a shell!", BootCause::NoRootDevice),
            ("[ 3.1] Kernel panic - not syncing: Attempted to kill init!", BootCause::Panic),
            ("You are in emergency mode. After logging in, type", BootCause::EmergencyShell),
            ("[ 9.9] Out of memory: Killed process 99 (systemd)", BootCause::OutOfMemory),
            ("[FAILED] Failed to start cloud-init.service - Initial", BootCause::CloudInit),
            (
                "Cloud-init v. 20.4.1 finished at x. Datasource DataSourceNone.",
                BootCause::CloudInit,
            ),
            ("[FAILED] Failed to start ssh.service - OpenBSD", BootCause::SshDown),
            ("[FAILED] Failed to start systemd-networkd-wait-online.service", BootCause::NoAddress),
        ] {
            assert_eq!(cause(&[line]), Some(expected), "{line}");
        }
        assert_eq!(cause(&["[  OK  ] Started ssh.service", "Linux version 6"]), None);
    }

    #[test]
    fn the_root_cause_comes_before_what_follows_from_it() {
        let panic =
            "Kernel panic - not syncing: VFS: Unable to mount root fs on unknown-block(0,0)";
        assert_eq!(cause(&[panic]), Some(BootCause::NoRootDevice));
        let failed = "[FAILED] Failed to start ssh.service";
        assert_eq!(cause(&[failed, "You are in emergency mode"]), Some(BootCause::EmergencyShell));
        assert_eq!(cause(&["You are in emergency mode", failed]), Some(BootCause::EmergencyShell));
    }

    #[test]
    fn only_what_cannot_mend_itself_ends_a_boot() {
        let is_over = |line: &str| {
            let mut tracker = CauseTracker::default();
            tracker.scan_line(line);
            tracker.is_over()
        };
        assert!(is_over("Kernel panic - not syncing: System is deadlocked on memory"));
        assert!(is_over("(initramfs) "));
        assert!(!is_over("[FAILED] Failed to start cloud-init.service"));
        assert!(!is_over("[ 9.9] Out of memory: Killed process 99 (dpkg)"));
    }
}
