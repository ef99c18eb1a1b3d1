//! Recognizes a problem, such as an oops or a failed unit, by the wording of a single log line. Nothing here does I/O.
//!
//! A *signature* (the "sign" of this file's name) is a list of texts that a line must all contain. It identifies an
//! `Ailment`, which is a kind of problem. The health check applies the same table of signatures to the console, the
//! kernel log and the journal.
//!
//! The caller attaches the call trace that follows a line to that line's problem. A user can *allow* an expected
//! problem with an `allow_health` pattern, so that it fails no test.

use std::sync::LazyLock;

use regex_lite::Regex;

use super::finding::Ailment;
use crate::base::untrusted::console::{KERNEL_PANIC, UNEXPECTED_RESET};
use crate::model::upkeep;

/// kmemleak's message. It only gives the number of leaks, and the list is in debugfs.
pub(super) const MEMORY_LEAKS: &str = " new suspected memory leaks";

/// The first signature that matches a line decides its kind, so specific signatures come before general ones.
///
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
    // `KernelReport` is the catch-all kind. The caller finds most such reports without a signature, by their call trace
    // or their log level. These have no trace, and the console shows no levels, so only their wording reveals them.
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
    // The holder, the host process that runs the VM, writes this to the console.
    (Ailment::UnexpectedReset, &[UNEXPECTED_RESET]),
    (Ailment::FailedUnit, &[": Failed with result '"]),
];

/// The texts after `BUG: ` that identify a kernel report with further lines between its heading and its call trace.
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

/// Matches the failure of a maintenance unit such as `apt-daily`. These run on their own schedule and often need the
/// internet, so their failures are ignored. `upkeep::UNITS` matches their names. The pattern is constant, so the tests
/// below would panic if it were invalid.
static MAINTENANCE_UNIT_FAILED: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(&format!("^{}[.](service|timer): Failed with result '", upkeep::UNITS))
        .expect("a test uses the pattern")
});

/// Words that a program's own message can easily contain.
const COMMON_WORDS: [&str; 2] = ["BUG: ", "Oops: "];
/// A tag such as `kernel: ` is only a prefix if it begins within this many bytes.
const TAG_OFFSET_LIMIT: usize = 40;

/// An extended regular expression with which `grep` filters the journal in the guest, so that the guest need not send
/// all of it. It matches only the longest part of each signature. That selects every line that [`recognize`] accepts,
/// and `recognize` then discards the others.
pub(super) fn journal_pattern() -> String {
    let mut alternatives = Vec::new();
    for (_, parts) in SIGNATURES {
        let Some(longest) = parts.iter().max_by_key(|part| part.len()) else { continue };
        let word_start = if longest.starts_with(is_word_char) { "(^|[^[:alnum:]_])" } else { "" };
        let escaped = longest.replace('(', "[(]").replace(')', "[)]");
        alternatives.push(format!("{word_start}{escaped}"));
    }
    alternatives.join("|")
}

/// Returns the kind of problem that a line shows, and its message without prefixes. That message is the same in the
/// console and the journal, so a problem that appears in both is only reported once.
pub(super) fn recognize(line: &str) -> Option<(Ailment, &str)> {
    let (ailment, _) = SIGNATURES.iter().find(|(_, parts)| contains_all(line, parts))?;
    let message = strip_prefixes(line);

    // A container's exit has a signature of its own, for a line that includes its exit status.
    let repeats_container_exit =
        message.starts_with("fleetbox-container.service: Failed with result");
    if repeats_container_exit || MAINTENANCE_UNIT_FAILED.is_match(message) {
        return None;
    }
    Some((*ailment, message))
}

/// Whether the health check knows this kernel message by its wording.
#[cfg(feature = "unstable-bench")]
#[must_use]
pub fn is_known_heading(message: &str) -> bool {
    recognize(message).is_some()
}

/// Whether a recognized message only matches because of a common word in its middle, as in `testing BUG: 1234`. Such a
/// message is a problem if the kernel has written it, but not if a program has.
pub(super) fn is_ambiguous(message: &str) -> bool {
    // lockdep has headings such as `[ BUG: Invalid wait context ]`.
    let start = message.trim_start_matches("[ ");
    let mut matching = SIGNATURES.iter().filter(|(_, parts)| contains_all(message, parts));
    matching.all(|(_, parts)| COMMON_WORDS.contains(&parts[0]) && !start.starts_with(parts[0]))
}

/// Whether a problem may consist of only this line, without a call trace. That is possible for the catch-all
/// `KernelReport`, and for a message in which a driver uses the word `BUG: ` itself. If the user allows such a line, a
/// later trace may belong to another problem, and must not be allowed along with it.
pub(super) fn may_be_one_line(ailment: Ailment, message: &str) -> bool {
    if ailment == Ailment::KernelReport {
        return true;
    }
    let Some((_, after_bug)) = message.split_once("BUG: ") else { return false };

    // The message is a driver's own if nothing else identifies it as one of the kernel's standard reports.
    let mut matching = SIGNATURES.iter().filter(|(_, parts)| contains_all(message, parts));
    let matches_only_bug = matching.all(|(_, parts)| *parts == ["BUG: "]);
    let is_multi_line = MULTI_LINE_BUGS.iter().any(|text| after_bug.starts_with(text));
    matches_only_bug && !is_multi_line
}

/// Whether the message is the result of a failed `KUnit` test, such as `not ok 2 adds`. A directive can say that the
/// result is not a failure (`Documentation/dev-tools/ktap.rst`).
pub(super) fn is_failed_test(message: &str) -> bool {
    let Some(result) = message.strip_prefix("not ok ") else { return false };
    let has_number = result.starts_with(|c: char| c.is_ascii_digit());
    let has_directive =
        ["# SKIP", "# TODO", "# XFAIL"].iter().any(|directive| message.contains(directive));
    has_number && !has_directive
}

pub(super) fn is_panic(line: &str) -> bool {
    line.contains(KERNEL_PANIC)
}

fn contains_all(line: &str, parts: &[&str]) -> bool {
    parts.iter().all(|part| contains_at_word_start(line, part))
}

/// Whether the line contains the text, other than as the end of a longer word: `DEBUG: ` does not contain `BUG: `.
fn contains_at_word_start(line: &str, text: &str) -> bool {
    line.match_indices(text).any(|(offset, _)| {
        let continues_word =
            text.starts_with(is_word_char) && line[..offset].ends_with(is_word_char);
        !continues_word
    })
}

fn is_word_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Removes what a console or journal puts before a message: a timestamp, and a tag such as `kernel: `.
pub(super) fn strip_prefixes(line: &str) -> &str {
    let mut rest = line.trim();
    // On the console, a kernel message may follow a login prompt on the same line.
    if let Some((host_name, _)) = rest.split_once(" login: [") {
        rest = &rest[host_name.len() + " login: ".len()..];
    }
    rest = strip_timestamp(rest);
    for tag in ["kernel: ", "systemd[1]: "] {
        if let Some((before, after)) = rest.split_once(tag)
            && before.len() < TAG_OFFSET_LIMIT
        {
            rest = after;
        }
    }
    rest
}

fn strip_timestamp(line: &str) -> &str {
    // The kernel's form, `[   12.345678] message`.
    if let Some(bracketed) = line.strip_prefix('[')
        && let Some((time, after)) = bracketed.split_once(']')
        && time.trim().bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
    {
        // With `CONFIG_PRINTK_CALLER`, the task or CPU follows in a second pair of brackets.
        if let Some(caller) = after.strip_prefix('[')
            && let Some((_, message)) = caller.split_once(']')
        {
            return message.trim_start();
        }
        return after.trim_start();
    }

    // The journal's form, `1700000000.123456 message`.
    if let Some((time, after)) = line.split_once(' ')
        && time.contains('.')
        && time.parse::<f64>().is_ok()
    {
        return after;
    }
    line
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
