//! Classifies single console lines: which boot stage a line shows, at what guest time, and whether it ends the boot.
//!
//! A *mark* here is a piece of text that proves that the boot has reached a stage. Failures are recognized in `cause`.

use std::time::Duration;

use crate::base::progress::Stage;

/// The texts that show a stage, the earliest stage first. They are from the kernel (init/main.c, fs/ext4, fs/xfs,
/// fs/btrfs), initramfs-tools and dracut, systemd's status lines and cloud-init's `cloudinit/cmd/main.py`.
const MARKS: &[(&str, Stage)] = &[
    ("SeaBIOS (version", Stage::Firmware),
    ("UEFI firmware (version", Stage::Firmware),
    ("BdsDxe: ", Stage::Firmware),
    ("GNU GRUB", Stage::Firmware),
    ("Linux version ", Stage::Kernel),
    ("Run /init as init process", Stage::Initrd),
    ("Loading, please wait...", Stage::Initrd),
    ("dracut-cmdline", Stage::Initrd),
    (": mounted filesystem", Stage::Root),
    (": Mounted root (", Stage::Root),
    (": Ending clean mount", Stage::Root),
    ("Run /sbin/init as init process", Stage::Root),
    ("Run /bin/sh as init process", Stage::Root),
    ("running in system mode", Stage::Init),
    ("systemd[1]:", Stage::Init),
    ("running 'init-local'", Stage::CloudInitLocal),
    ("Started systemd-networkd", Stage::Network),
    ("Finished networking.service", Stage::Network),
    ("Started NetworkManager", Stage::Network),
    ("Reached target network.target", Stage::Network),
    ("Reached target Network.", Stage::Network),
    ("running 'init' at", Stage::CloudInit),
    ("running 'modules:", Stage::CloudInit),
    ("fleetbox init has started sshd", Stage::Ssh),
    ("Started ssh.service", Stage::Ssh),
    ("Started sshd.service", Stage::Ssh),
    ("Started OpenBSD Secure Shell server", Stage::Ssh),
    ("Started OpenSSH server daemon", Stage::Ssh),
];

/// A stage that a line shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StageMark {
    pub stage: Stage,
    /// The time since the guest's kernel started, if the line contains it.
    pub guest_clock: Option<Duration>,
}

/// The latest stage that the line shows. One line can match several: `systemd[1]: Started ssh.service` shows that
/// systemd runs, but also that the boot has got as far as sshd.
pub(super) fn mark(line: &str) -> Option<StageMark> {
    let (_, stage) = MARKS.iter().rev().find(|(text, _)| line.contains(text))?;
    Some(StageMark { stage: *stage, guest_clock: guest_time(line) })
}

/// The messages that end a boot, from the least to the most conclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BootEndMessage {
    /// The console's login prompt (agetty(8)). It may appear while cloud-init is still running.
    Login,
    /// The message at the end of cloud-init's last stage (`cloudinit/cmd/main.py`).
    CloudInit,
}

/// The message that ends a boot, if the line is one. The line may be unfinished, as a prompt is.
pub(super) fn end_message(line: &str) -> Option<BootEndMessage> {
    if line.contains("Cloud-init v. ") && line.contains(" finished at ") {
        return Some(BootEndMessage::CloudInit);
    }

    // The prompt leaves the cursor on its line, so a kernel message may follow it there.
    let (_, rest) = line.split_once(" login: ")?;
    let is_kernel_message = rest.starts_with('[') && guest_time(rest).is_some();
    let is_prompt = rest.is_empty() || is_kernel_message;
    is_prompt.then_some(BootEndMessage::Login)
}

/// The guest's uptime, if the line contains it in the kernel's or cloud-init's format.
fn guest_time(line: &str) -> Option<Duration> {
    kernel_timestamp(line).or_else(|| cloud_init_uptime(line))
}

/// Parses `[ 1.234567] …`.
fn kernel_timestamp(line: &str) -> Option<Duration> {
    let (seconds, _) = line.trim_start().strip_prefix('[')?.split_once(']')?;
    parse_seconds(seconds.trim())
}

/// Parses `… Up 15.02 seconds.`
fn cloud_init_uptime(line: &str) -> Option<Duration> {
    let (_, rest) = line.rsplit_once("Up ")?;
    let (seconds, _) = rest.split_once(" seconds")?;
    parse_seconds(seconds)
}

fn parse_seconds(text: &str) -> Option<Duration> {
    let number: f64 = text.parse().ok()?;
    Duration::try_from_secs_f64(number).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_a_boot_prove_its_stages() {
        let ms = Duration::from_millis;
        for (line, stage, guest_clock) in [
            ("SeaBIOS (version 1.16.2-debian-1.16.2-1)", Stage::Firmware, None),
            ("[    0.000000] Linux version 6.1.0-26-cloud-amd64", Stage::Kernel, Some(ms(0))),
            ("[    2.250000] Run /init as init process", Stage::Initrd, Some(ms(2250))),
            (
                "[    3.500000] EXT4-fs (vda1): mounted filesystem with ordered data mode",
                Stage::Root,
                Some(ms(3500)),
            ),
            (
                "[    4.125000] systemd[1]: Detected virtualization qemu.",
                Stage::Init,
                Some(ms(4125)),
            ),
            (
                "[   15.2] cloud-init[301]: Cloud-init v. 22.4.2 running 'init-local' at Mon, 01 Jan 2024. Up 15.02 seconds.",
                Stage::CloudInitLocal,
                Some(ms(15200)),
            ),
            (
                "cloud-init[310]: Cloud-init v. 24.1 running 'modules:final' at Mon. Up 20.50 seconds.",
                Stage::CloudInit,
                Some(ms(20500)),
            ),
            ("[  OK  ] Started ssh.service - OpenBSD Secure Shell server.", Stage::Ssh, None),
            ("[  OK  ] Reached target network.target - Network.", Stage::Network, None),
        ] {
            assert_eq!(mark(line), Some(StageMark { stage, guest_clock }), "{line}");
        }
        assert_eq!(mark("[    1.0] random: crng init done"), None);
    }

    #[test]
    fn a_boots_last_words_are_known() {
        let end = "[ 9.1] cloud-init[9]: Cloud-init v. 22.4.2 finished at Mon, 01 Jan 2024. Up 9.1 seconds";
        assert_eq!(end_message(end), Some(BootEndMessage::CloudInit));
        for prompt in
            ["node-1 login: ", "node-1 login: [   40.497131] kvm: Nested Paging enabled\r"]
        {
            assert_eq!(end_message(prompt), Some(BootEndMessage::Login), "{prompt}");
        }
        for line in [
            "Cloud-init v. 22.4.2 running 'init'",
            "web login: root\n",
            "login: ",
            "finished at last",
        ] {
            assert_eq!(end_message(line), None, "{line}");
        }
    }

    #[test]
    fn absurd_times_are_none() {
        for line in
            ["[ -1.0] Linux version 6", "[1e300] Linux version 6", "[ nan ] Linux version 6"]
        {
            assert_eq!(mark(line).unwrap().guest_clock, None, "{line}");
        }
    }
}
