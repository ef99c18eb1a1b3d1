//! Boot entries, and the text processing that goes into choosing one: parsing Boot Loader Specification files and
//! `fstab`, filtering kernel arguments, and ordering kernel versions. Nothing here does I/O.

use std::cmp::Ordering;

/// A kernel with its initrd and arguments. The paths refer to files in the image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct BootEntry {
    pub kernel: String,
    pub initrd: Option<String>,
    pub args: Vec<String>,
}

/// Parses a Boot Loader Specification entry (`loader/entries/*.conf`), which has a key and a value on each line.
/// Returns `None` if it names no kernel.
pub(super) fn parse_bls(text: &str) -> Option<BootEntry> {
    let mut entry = BootEntry::default();
    for line in text.lines() {
        let Some((key, value)) = line.trim().split_once(char::is_whitespace) else { continue };
        match key {
            "linux" => entry.kernel = unquote(value.trim()),
            "initrd" => {
                // Only one initrd can be booted, so use the last file, which follows any early microcode. Fedora
                // appends GRUB variables, which have no value here.
                let mut files = value.split_whitespace().filter(|word| !word.starts_with('$'));
                entry.initrd = files.next_back().map(unquote);
            }
            "options" => entry.args.extend(value.split_whitespace().map(unquote)),
            _ => {}
        }
    }
    if entry.kernel.is_empty() { None } else { Some(entry) }
}

fn unquote(word: &str) -> String {
    word.chars().filter(|c| !matches!(c, '"' | '\'')).collect()
}

/// Returns the image's kernel arguments that also apply when fleetbox boots the kernel directly.
pub(super) fn filter_args(args: &[String]) -> Vec<String> {
    let mut kept = Vec::new();
    for arg in args.iter().filter(|arg| is_kept(arg)) {
        // The kernel splits its command line at spaces that are not in quotes.
        kept.push(if arg.contains(' ') { format!("\"{arg}\"") } else { arg.clone() });
    }
    kept
}

fn is_kept(arg: &str) -> bool {
    /// fleetbox chooses how the root is mounted, and a quiet kernel would hide why it failed to boot.
    const DROPPED_FLAGS: &[&str] = &["ro", "rw", "quiet", "splash", "nosplash"];
    /// These are dropped whatever their value is.
    const DROPPED_KEYS: &[&str] = &[
        // fleetbox chooses the console and what is logged there.
        "console",
        "earlyprintk",
        "earlycon",
        "vt.handoff",
        "loglevel",
        // It also chooses what is booted.
        "root",
        "BOOT_IMAGE",
        "initrd",
        "init",
        // Nobody could log in to the guest unless cloud-init runs and reads the configuration that fleetbox gives it.
        "cloud-init",
        "ci.datasource",
        "ci.di.policy",
        "ci.ds",
        "ds",
        "network-config",
    ];
    let key = arg.split_once('=').map_or(arg, |(key, _)| key);
    if arg.is_empty() || DROPPED_FLAGS.contains(&arg) || DROPPED_KEYS.contains(&key) {
        return false;
    }

    // A `$` starts a variable that only the boot loader could expand, and a `"` would break the quoting.
    let is_printable = arg.chars().all(|c| c.is_ascii_graphic() || c == ' ');
    is_printable && !arg.contains(['$', '"'])
}

/// Whether `fstab` has an entry for `/`. If so, systemd remounts the root writable.
pub(super) fn fstab_has_root(fstab: &str) -> bool {
    fstab
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'))
        .any(|line| line.split_whitespace().nth(1) == Some("/"))
}

/// Compares names that contain versions, so that `6.1.0-10` comes after `6.1.0-9`. Runs of digits are compared as
/// numbers, and everything else byte by byte.
pub(super) fn compare_versions(a: &str, b: &str) -> Ordering {
    let mut a = a.as_bytes();
    let mut b = b.as_bytes();
    while !a.is_empty() || !b.is_empty() {
        let order = match (take_number(&mut a), take_number(&mut b)) {
            // A number may be too long for any integer type. Without leading zeros, the longer one is the larger.
            (Some(x), Some(y)) => x.len().cmp(&y.len()).then_with(|| x.cmp(y)),
            // A number sorts after any other byte, and after the end of the text.
            (Some(_), None) => Ordering::Greater,
            (None, Some(_)) => Ordering::Less,
            (None, None) => take_byte_rank(&mut a).cmp(&take_byte_rank(&mut b)),
        };
        if order != Ordering::Equal {
            return order;
        }
    }
    Ordering::Equal
}

/// Removes a run of digits from the front of `text`, and returns it without leading zeros.
fn take_number<'a>(text: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    if length == 0 {
        return None;
    }
    let (digits, rest) = text.split_at(length);
    *text = rest;
    let leading_zeros = digits.iter().take_while(|digit| **digit == b'0').count();
    Some(&digits[leading_zeros..])
}

/// Removes one byte from the front of `text`, and returns its position in the sort order. A tilde sorts even before the
/// end of the text, so that `9~rc1` comes before `9` (deb-version(7)).
fn take_byte_rank(text: &mut &[u8]) -> i16 {
    const TILDE: i16 = -2;
    const END: i16 = -1;
    let Some((&byte, rest)) = text.split_first() else { return END };
    *text = rest;
    if byte == b'~' { TILDE } else { i16::from(byte) }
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
