//! Owns the recognition of problems in single lines of a console or journal. It must not read either.

use std::sync::LazyLock;

use regex_lite::Regex;

use super::finding::Ailment;
use crate::base::untrusted::console::{KERNEL_PANIC, UNEXPECTED_RESET};
use crate::model::upkeep;

/// kmemleak only logs a count, and keeps the leaks in debugfs.
pub(super) const MEMORY_LEAKS: &str = " new suspected memory leaks";

/// The texts that show a problem. A line must contain all parts of an entry, and the first entry that matches counts.
/// The texts are from the kernel (`kernel/panic.c`, `kernel/watchdog.c`, `kernel/hung_task.c`, `mm/oom_kill.c`,
/// `arch/*/mm/fault.c`, `block/blk-core.c`, `fs/ext4/super.c`, `fs/xfs`, `fs/btrfs`) and systemd (`src/core/unit.c`,
/// `transaction.c`). `cargo xtask kernel-reports` lists the headings of a kernel source tree that are missing.
const SIGNATURES: &[(Ailment, &[&str])] = &[
    (Ailment::Panic, &[KERNEL_PANIC]),
    (Ailment::SoftLockup, &["soft lockup - CPU#"]),
    (Ailment::SoftLockup, &["detected stalls on CPUs"]),
    (Ailment::SoftLockup, &["self-detected stall on CPU"]),
    (Ailment::SoftLockup, &["hard LOCKUP on cpu"]),
    (Ailment::Oops, &["BUG: unable to handle"]),
    (Ailment::Oops, &["BUG: kernel NULL pointer dereference"]),
    (Ailment::Oops, &["Unable to handle kernel"]),
    (Ailment::Oops, &["Oops: "]),
    (Ailment::Oops, &["general protection fault, "]),
    (Ailment::Oops, &["Internal error: Oops"]),
    (Ailment::Oops, &["general protection fault: ", " [#"]),
    (Ailment::Oops, &["divide error: ", " [#"]),
    (Ailment::Bug, &["kernel BUG at "]),
    // The other sanitizers begin their reports with `BUG: `.
    (Ailment::Bug, &["UBSAN: "]),
    (Ailment::Bug, &["BUG: "]),
    (Ailment::Bug, &["Kernel BUG at "]),
    // Corruption of slabs, pages and stacks.
    (Ailment::Bug, &["BUG ", " (Tainted: ", "): "]),
    (Ailment::Bug, &["BUG ", " (Not tainted", "): "]),
    (Ailment::Bug, &["Slab corruption (", " start="]),
    (Ailment::Bug, &["slab error in ", ": cache `"]),
    (Ailment::Bug, &["SLUB <none>: no slab for object"]),
    (Ailment::Bug, &["pagealloc: memory corruption"]),
    (Ailment::Bug, &["pagealloc: single bit error"]),
    (Ailment::Bug, &["Corrupted low memory at "]),
    (Ailment::Bug, &[": Corrupted page table at address "]),
    (Ailment::Bug, &["Thread overran stack, or stack corrupted"]),
    (Ailment::Bug, &[MEMORY_LEAKS]),
    (Ailment::Bug, &["WARNING: CPU: ", " at "]),
    // The form since Linux 6.19.
    (Ailment::Bug, &["WARNING: ", " at ", ", CPU#"]),
    // lockdep.
    (Ailment::Bug, &["WARNING: possible ", " detected"]),
    (Ailment::Bug, &["WARNING: inconsistent lock state"]),
    (Ailment::Bug, &["WARNING: suspicious RCU usage"]),
    (Ailment::Bug, &["WARNING: ", "-unsafe lock order detected"]),
    (Ailment::Bug, &["WARNING: ", " still has locks held!"]),
    (Ailment::Bug, &["WARNING: Nested lock was not taken"]),
    (Ailment::Bug, &["WARNING: bad contention detected!"]),
    (Ailment::Bug, &["WARNING: bad unlock balance detected!"]),
    (Ailment::Bug, &["WARNING: chain_key collision"]),
    (Ailment::Bug, &["WARNING: held lock freed!"]),
    (Ailment::Bug, &["WARNING: lock held when returning to user space!"]),
    (Ailment::Bug, &["INFO: trying to register non-static key"]),
    // These have no call trace of their own, so the console would not show that they are reports.
    (Ailment::KernelReport, &["unregister_netdevice: waiting for "]),
    (Ailment::KernelReport, &["VFS: Busy inodes after unmount"]),
    (Ailment::KernelReport, &["huh, entered softirq "]),
    (Ailment::KernelReport, &["dma_pool_", " (corrupted)"]),
    (Ailment::KernelReport, &["INFO: rcu_tasks", " detected stalls"]),
    (Ailment::KernelReport, &["INFO: ", " detected expedited stalls"]),
    (Ailment::HungTask, &["INFO: task ", " blocked", " for more than "]),
    (Ailment::OomKill, &["Out of memory: Killed process"]),
    (Ailment::OomKill, &["Memory cgroup out of memory: Killed process"]),
    (Ailment::OomKill, &["A process of this unit has been killed by the OOM killer"]),
    (Ailment::Segfault, &["segfault at ", " ip ", " sp "]),
    (Ailment::Segfault, &["traps: ", " ip:", " sp:"]),
    (Ailment::Segfault, &["unhandled signal 11"]),
    // aarch64 (`arm64_show_signal`).
    (Ailment::Segfault, &["]: unhandled exception: "]),
    (Ailment::OrderingCycle, &["Found ordering cycle on "]),
    (Ailment::OrderingCycle, &[" deleted to break ordering cycle"]),
    (Ailment::ReadOnly, &["Remounting filesystem read-only"]),
    (Ailment::ReadOnly, &["forced readonly"]),
    (Ailment::IoError, &["I/O error, dev "]),
    (Ailment::IoError, &["Buffer I/O error on dev"]),
    (Ailment::IoError, &["EXT4-fs error (device "]),
    (Ailment::IoError, &["XFS (", "metadata I/O error"]),
    (Ailment::IoError, &["BTRFS error (device "]),
    // `guest/container/control.sh` logs this.
    (Ailment::ContainerExit, &["fleetbox: the container exited with status "]),
    // The holder writes this to the console.
    (Ailment::UnexpectedReset, &[UNEXPECTED_RESET]),
    (Ailment::FailedUnit, &[": Failed with result '"]),
];

/// What follows `BUG: ` in those of the kernel's own reports that have more lines before their call trace.
const MULTI_LINE_BUGS: [&str; 17] = [
    "Bad page",
    "Dentry ",
    "Invalid wait context",
    "KASAN",
    "KCSAN",
    "KFENCE",
    "KMSAN",
    "MAX_",
    "key ",
    "looking up invalid subclass",
    "rwlock ",
    "scheduling while atomic",
    "sleeping function",
    "spinlock ",
    "TASK stack guard page",
    "using ",
    "workqueue ",
];

/// The failure of a unit of the distribution's upkeep, which runs at times of its own and often needs the internet.
static MAINTENANCE_UNIT_FAILED: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(&format!("^{}[.](service|timer): Failed with result '", upkeep::UNITS))
        .expect("a test uses the pattern")
});

/// The extended regular expression by which `grep` selects the journal's lines in the guest.
pub(super) fn journal_pattern() -> String {
    let needles =
        SIGNATURES.iter().filter_map(|(_, parts)| parts.iter().max_by_key(|part| part.len()));
    let pattern = |needle: &&str| {
        let before = if needle.starts_with(is_word_char) { "(^|[^[:alnum:]_])" } else { "" };
        format!("{before}{}", needle.replace('(', "[(]").replace(')', "[)]"))
    };
    needles.map(pattern).collect::<Vec<_>>().join("|")
}

/// The problem that the line shows, and the part of the line that is the same in the console and the journal.
pub(super) fn recognize(line: &str) -> Option<(Ailment, &str)> {
    let (ailment, _) = SIGNATURES
        .iter()
        .find(|(_, parts)| parts.iter().all(|part| contains_at_word_start(line, part)))?;
    let essence = strip_prefixes(line);
    // The container's exit has a line of its own, with its status.
    let is_repeat = essence.starts_with("fleetbox-container.service: Failed with result");
    (!is_repeat && !MAINTENANCE_UNIT_FAILED.is_match(essence)).then_some((*ailment, essence))
}

/// Whether the health check knows this kernel message by its wording.
#[cfg(feature = "unstable-bench")]
#[must_use]
pub fn is_known_heading(message: &str) -> bool {
    recognize(message).is_some()
}

/// Whether the message is a sign only because of a common word in its middle, as in `testing BUG: 1234`.
pub(super) fn is_ambiguous(message: &str) -> bool {
    const WORDS: [&str; 2] = ["BUG: ", "Oops: "];
    let start = message.trim_start_matches("[ ");
    let mut matching = SIGNATURES
        .iter()
        .filter(|(_, parts)| parts.iter().all(|part| contains_at_word_start(message, part)));
    matching.all(|(_, parts)| WORDS.contains(&parts[0]) && !start.starts_with(parts[0]))
}

/// Whether the problem may be a single line. That is so for a driver's own `BUG: `, and for a report of an unknown kind.
pub(super) fn may_be_one_line(ailment: Ailment, message: &str) -> bool {
    let mut matching = SIGNATURES
        .iter()
        .filter(|(_, parts)| parts.iter().all(|part| contains_at_word_start(message, part)));
    let has_only_common_word = matching.all(|(_, parts)| *parts == ["BUG: "]);
    let is_explained =
        |(_, rest): (&str, &str)| MULTI_LINE_BUGS.iter().any(|it| rest.starts_with(it));
    let is_driver_message = message.split_once("BUG: ").is_some_and(|parts| !is_explained(parts));
    ailment == Ailment::KernelReport || has_only_common_word && is_driver_message
}

/// Whether the message is the result of a failed `KUnit` test (`Documentation/dev-tools/ktap.rst`).
pub(super) fn is_failed_test(message: &str) -> bool {
    let is_result = |rest: &str| rest.starts_with(|c: char| c.is_ascii_digit());
    message.strip_prefix("not ok ").is_some_and(is_result)
        && !["# SKIP", "# TODO", "# XFAIL"].iter().any(|directive| message.contains(directive))
}

pub(super) fn is_panic(line: &str) -> bool {
    line.contains(KERNEL_PANIC)
}

/// Whether the line has the text, and not as the end of a longer word: `DEBUG: ` is no `BUG: `.
fn contains_at_word_start(line: &str, text: &str) -> bool {
    line.match_indices(text)
        .any(|(at, _)| !(text.starts_with(is_word_char) && line[..at].ends_with(is_word_char)))
}

fn is_word_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// The line without the prefixes that a console or journal adds: times, `kernel:`, `systemd[1]:`.
pub(super) fn strip_prefixes(line: &str) -> &str {
    let mut rest = line.trim();
    // A kernel message may follow a login prompt on the same line of the console.
    if let Some((prompt, _)) = rest.split_once(" login: [") {
        rest = &rest[prompt.len() + " login: ".len()..];
    }
    if let Some(inner) = rest.strip_prefix('[')
        && let Some((time, after)) = inner.split_once(']')
        && time.trim().bytes().all(|b| b.is_ascii_digit() || b == b'.')
    {
        // `CONFIG_PRINTK_CALLER` adds the task or the CPU.
        let after_caller = after.strip_prefix('[').and_then(|caller| caller.split_once(']'));
        rest = after_caller.map_or(after, |(_, message)| message).trim_start();
    } else if let Some((time, after)) = rest.split_once(' ')
        && time.contains('.')
        && time.parse::<f64>().is_ok()
    {
        rest = after;
    }
    for tag in ["kernel: ", "systemd[1]: "] {
        if let Some((before, after)) = rest.split_once(tag)
            && before.len() < 40
        {
            rest = after;
        }
    }
    rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_told_by_what_they_say() {
        for (line, ailment) in [
            ("[  12.3] Kernel panic - not syncing: sysrq triggered crash", Ailment::Panic),
            ("BUG: kernel NULL pointer dereference, address: 0000000000000000", Ailment::Oops),
            ("[ 1.0] watchdog: BUG: soft lockup - CPU#1 stuck for 22s! [x:1]", Ailment::SoftLockup),
            ("INFO: task dd:99 blocked for more than 120 seconds.", Ailment::HungTask),
            ("Out of memory: Killed process 77 (stress) total-vm:1kB", Ailment::OomKill),
            (
                "crash[812]: segfault at 0 ip 0000 sp 0000 error 6 in crash[5000+1000]",
                Ailment::Segfault,
            ),
            ("WARNING: CPU: 0 PID: 1 at kernel/x.c:1 y+0x1/0x2", Ailment::Bug),
            ("[ 3.5] WARNING: fs/ext4/inode.c:4242 at ext4_x+0x1/0x2, CPU#0: cp/77", Ailment::Bug),
            ("web.service: Failed with result 'exit-code'.", Ailment::FailedUnit),
            ("my-logrotate.service: Failed with result 'exit-code'.", Ailment::FailedUnit),
            ("DEBUG: then BUG: scheduling while atomic", Ailment::Bug),
            (
                "python3[412]: unhandled exception: DABT (lower EL), ESR 0x92000006",
                Ailment::Segfault,
            ),
            ("UBSAN: shift-out-of-bounds in a.c:7:9", Ailment::Bug),
            ("BUG: KASAN: use-after-free in f+0x1/0x2", Ailment::Bug),
            ("WARNING: possible circular locking dependency detected", Ailment::Bug),
            ("divide error: 0000 [#1] PREEMPT SMP", Ailment::Oops),
            ("EXT4-fs error (device vda1): bad", Ailment::IoError),
            ("a.service: Found ordering cycle on b.service/start", Ailment::OrderingCycle),
            ("I/O error, dev vda, sector 2048 op 0x1:(WRITE)", Ailment::IoError),
            ("EXT4-fs (vda1): Remounting filesystem read-only", Ailment::ReadOnly),
        ] {
            assert_eq!(recognize(line).map(|(ailment, _)| ailment), Some(ailment), "{line}");
            assert!(Regex::new(&journal_pattern()).unwrap().is_match(line), "{line}");
        }
        for line in [
            "EXT4-fs (vda1): mounted filesystem",
            "Started web.service",
            "debugging",
            "[  3.1] cloud-init[412]: DEBUG: reading the seed",
            "[ 9.0] systemd[1]: fwupd-refresh.service: Failed with result 'exit-code'.",
            "apt-daily-upgrade.service: Failed with result 'exit-code'.",
            "WARNING: the clock is unsynchronized at boot",
        ] {
            assert_eq!(recognize(line), None, "{line}");
        }
    }

    #[test]
    fn console_and_journal_agree_on_the_same_line() {
        let line = "EXT4-fs (vda1): Remounting filesystem read-only";
        for whole in [
            format!("[   12.345678] {line}\r"),
            format!("web login: [   12.345678] {line}"),
            format!("1700000000.123 kernel: {line}"),
            format!("[12345.000001] kernel: {line}"),
        ] {
            assert_eq!(recognize(&whole).unwrap().1, line);
        }
        assert_eq!(
            recognize("[ 5.0] systemd[1]: x.service: Failed with result 'signal'.").unwrap().1,
            "x.service: Failed with result 'signal'."
        );
    }
}
