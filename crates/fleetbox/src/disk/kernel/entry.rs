//! Owns reading the small text files that tell how an image boots (boot loader entries, fstab), which of the image's
//! arguments its kernel gets, and the order of versions. It must not touch a file system.

use std::cmp::Ordering;

/// One way to boot, as the image describes it. The paths are those that the image names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct BootEntry {
    pub kernel: String,
    pub initrd: Option<String>,
    pub args: Vec<String>,
}

/// Reads an entry of the boot loader specification (`loader/entries/*.conf`).
pub(super) fn parse_bls(text: &str) -> Option<BootEntry> {
    let mut entry = BootEntry::default();
    for line in text.lines() {
        let Some((key, value)) = line.trim().split_once(char::is_whitespace) else { continue };
        match key {
            "linux" => entry.kernel = unquote(value.trim()),
            // Fedora's entries end with variables that only the boot loader has.
            "initrd" => {
                let mut files = value.split_whitespace().filter(|word| !word.starts_with('$'));
                entry.initrd = files.next_back().map(unquote);
            }
            "options" => entry.args.extend(value.split_whitespace().map(unquote)),
            _ => {}
        }
    }
    (!entry.kernel.is_empty()).then_some(entry)
}

fn unquote(word: &str) -> String {
    word.chars().filter(|c| !matches!(c, '"' | '\'')).collect()
}

/// The image's arguments that still make sense. Consoles and the root are decided here, the variables of the boot
/// loader have no value without it, and a quiet kernel hides why it did not boot.
pub(super) fn filter_args(args: &[String]) -> Vec<String> {
    const DROPPED: &[&str] = &["quiet", "splash", "ro", "rw", "nosplash"];
    const DROPPED_KEYS: &[&str] = &[
        "console",
        "earlyprintk",
        "earlycon",
        "root",
        "BOOT_IMAGE",
        // Without cloud-init and its seed nobody could log in to the guest.
        "cloud-init",
        "ci.datasource",
        "ci.di.policy",
        "ci.ds",
        "ds",
        "network-config",
        "initrd",
        "init",
        "vt.handoff",
        "loglevel",
    ];
    let kept = args.iter().filter(|arg| {
        let key = arg.split('=').next().unwrap_or_default();
        !DROPPED.contains(&arg.as_str())
            && !DROPPED_KEYS.contains(&key)
            && !arg.is_empty()
            && arg.chars().all(|c| (c.is_ascii_graphic() || c == ' ') && !matches!(c, '$' | '"'))
    });
    // The kernel splits its command line at spaces that are not in quotes.
    kept.map(|arg| if arg.contains(' ') { format!("\"{arg}\"") } else { arg.clone() }).collect()
}

/// Whether fstab mounts the root. Then systemd makes it writable.
pub(super) fn fstab_has_root(fstab: &str) -> bool {
    fstab
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'))
        .any(|line| line.split_whitespace().nth(1) == Some("/"))
}

/// Orders versions as people do: runs of digits by their number, everything else by character.
pub(super) fn compare_versions(a: &str, b: &str) -> Ordering {
    let (mut a, mut b) = (a.as_bytes(), b.as_bytes());
    loop {
        let order = match (take_number(&mut a), take_number(&mut b)) {
            (Some(x), Some(y)) => x.len().cmp(&y.len()).then_with(|| x.cmp(y)),
            (x, y) if x.is_some() || y.is_some() => x.is_some().cmp(&y.is_some()),
            _ => match (a.split_first(), b.split_first()) {
                (None, None) => return Ordering::Equal,
                (Some((x, rest_a)), Some((y, rest_b))) => {
                    (a, b) = (rest_a, rest_b);
                    // A tilde comes before everything, even the end (deb-version(7)).
                    (*x != b'~', x).cmp(&(*y != b'~', y))
                }
                (Some((b'~', _)), None) => Ordering::Less,
                (None, Some((b'~', _))) => Ordering::Greater,
                (x, y) => x.is_some().cmp(&y.is_some()),
            },
        };
        if order != Ordering::Equal {
            return order;
        }
    }
}

/// Takes a run of digits from the front of the text, and returns it without leading zeros.
fn take_number<'a>(text: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let (digits, rest) = text.split_at(length);
    *text = rest;
    let zeros = digits.iter().take_while(|digit| **digit == b'0').count();
    (length > 0).then(|| &digits[zeros..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_for_the_console_and_the_root_are_dropped() {
        let args = "root=PARTUUID=abc ro console=tty0 console=ttyS0,115200 earlyprintk=ttyS0 consoleblank=0 quiet ds=ec2 cloud-init=disabled";
        let mut args: Vec<String> = args.split(' ').map(str::to_owned).collect();
        args.push("dyndbg=file a.c +p".to_owned());
        assert_eq!(filter_args(&args), ["consoleblank=0", "\"dyndbg=file a.c +p\""]);
    }

    #[test]
    fn a_boot_loader_entry_reads() {
        let text = "title Fedora\nversion 6\nlinux /vmlinuz-6\ninitrd /initramfs-6.img $tuned\noptions root=UUID=1 ro rootflags=x $kernelopts\n";
        let entry = parse_bls(text).unwrap();
        assert_eq!(entry.kernel, "/vmlinuz-6");
        assert_eq!(entry.initrd.as_deref(), Some("/initramfs-6.img"));
        assert_eq!(filter_args(&entry.args), ["rootflags=x"]);
        assert_eq!(parse_bls("title nothing"), None);
    }

    #[test]
    fn control_bytes_never_reach_the_command_line() {
        let args = ["a\u{1b}b", "ok=1", "x\ny", "", "ä"].map(str::to_owned);
        assert_eq!(filter_args(&args), ["ok=1"]);
    }

    #[test]
    fn versions_are_in_the_order_people_mean() {
        let mut versions = ["6.1.0-10", "6.1.0-9", "5.10.0-30", "6.1.0-9~rc1", "6.12", "6.1.0"];
        versions.sort_by(|a, b| compare_versions(a, b));
        assert_eq!(versions, ["5.10.0-30", "6.1.0", "6.1.0-9~rc1", "6.1.0-9", "6.1.0-10", "6.12"]);
        assert_eq!(compare_versions("007", "7"), Ordering::Equal);
        assert_eq!(compare_versions(&"9".repeat(500), "1"), Ordering::Greater);
    }

    #[test]
    fn fstab_tells_whether_the_root_is_mounted_by_it() {
        assert!(fstab_has_root("# x\nUUID=1 / ext4 defaults 0 1\n"));
        assert!(!fstab_has_root("# UNCONFIGURED / FSTAB\nUUID=1 /boot ext4 defaults 0 1\n"));
    }
}
