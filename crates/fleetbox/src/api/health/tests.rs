//! Tests the health check without a VM: the scan of sample logs, and the guest's journal script with a fake
//! `journalctl`.

use super::check::{AllowedHealth, health_report};
use super::guest::{self, GuestPosition};
use super::scan::{FINDINGS_MAX, HealthScan};
use super::{Ailment, Finding, signs};

fn scanned(
    allowed: &AllowedHealth,
    lines: impl IntoIterator<Item = impl AsRef<str>>,
) -> Vec<Finding> {
    let mut scan = HealthScan::new("web", allowed.clone());
    for line in lines {
        scan.scan_line(line.as_ref());
    }
    scan.findings()
}

#[test]
fn a_finding_is_reported_once_with_its_trace() {
    let lines = [
        "[ 2.0] BUG: new \x08x\x07",
        "[ 2.1] Call Trace:",
        "[ 2.2] ---[ end trace 0 ]---",
        "[  2.000000] kernel: BUG: new \x08x\x07",
        "1798345678.000000 BUG: new \x08x\x07",
    ];
    let [finding] = &scanned(&AllowedHealth::default(), lines)[..] else { panic!() };
    assert_eq!(finding.to_string(), "web: a bug in the kernel: BUG: new ^Hx^G");
    assert!(finding.trace.ends_with("Call Trace:\n[ 2.2] ---[ end trace 0 ]---\n"));
}

#[test]
fn a_flood_is_bounded_and_hides_no_other_finding() {
    let allowed = AllowedHealth::new(&["planned".to_owned()]).unwrap();
    for flood in ["BUG: planned", "WARNING: CPU: 0 at"] {
        let lines = (0..300).map(|n| format!("[ 1.0] {flood} {n} {}", "x".repeat(1000)));
        let findings = scanned(&allowed, lines.chain(["[ 2.0] BUG: real".to_owned()]));
        assert_eq!(findings.len(), FINDINGS_MAX);
        assert!(health_report(&findings).len() < 40_000);
        let report = health_report(&allowed.unexpected(&findings));
        assert!(report.starts_with("  web: a bug in the kernel: BUG: real"), "{report}");
    }
}

#[test]
fn the_taint_reveals_a_report_that_no_log_has() {
    let ailments = |answer: &str| {
        let mut scan = HealthScan::new("web", AllowedHealth::default());
        assert!(guest::scan_answer(answer.as_bytes(), &GuestPosition::default(), &mut scan));
        let findings = scan.findings();
        findings.iter().map(|it| (it.ailment, it.is_kernel_failure())).collect::<Vec<_>>()
    };
    assert_eq!(ailments("12288"), [], "an unsigned out-of-tree module is no problem");
    assert_eq!(ailments("128"), [(Ailment::Oops, true)]);
    assert_eq!(ailments("512"), [(Ailment::Bug, false)]);
    assert_eq!(ailments("128\n==> log <==\n[ 1.0] kernel BUG at a.c:1!"), [(Ailment::Bug, true)]);
}

const TRACE: &str = "CPU: 0 PID: 7 Comm: insmod|Call Trace:| <TASK>| start+0x1/0x2 [acme]| </TASK>";

/// Scans these lines on the console and then in the kernel log. `|` separates them, and the default priority is 4.
fn of_both_logs(lines: &str) -> Vec<Finding> {
    of_tainted_logs(lines, 0, &AllowedHealth::default())
}

fn of_tainted_logs(lines: &str, taint: u64, allowed: &AllowedHealth) -> Vec<Finding> {
    let mut scan = HealthScan::new("web", allowed.clone());
    let mut answer = format!("{taint}\n==> log <==\n<5>[ 0.0] Linux version 6.1\n");
    for line in lines.replace("TRACE", TRACE).split('|') {
        let prefixed = line.strip_prefix('<').and_then(|rest| rest.split_once('>'));
        let (priority, message) = prefixed.unwrap_or(("4", line));
        let line = format!("[    9.000000][   T7] {message}");
        scan.scan_line(&line);
        answer.extend(["<", priority, ">", &line, "\n"]);
    }
    assert!(guest::scan_answer(answer.as_bytes(), &GuestPosition::default(), &mut scan));
    scan.findings()
}

#[test]
fn each_report_is_one_finding_whatever_its_wording() {
    use Ailment::{Bug, HungTask, IoError, KernelReport, OomKill, Oops, SoftLockup};
    let table: &[(&str, &[Ailment])] = &[
        ("acme: ring is inconsistent|TRACE", &[KernelReport]),
        ("TRACE", &[KernelReport]),
        ("<2>acme: lost a buffer", &[KernelReport]),
        ("WARNING: a new checker objects", &[KernelReport]),
        ("<3>acme: bad argument|<8>a program's emergency", &[]),
        ("BUG kmalloc-32 (Tainted: G O): Right Redzone overwritten|TRACE", &[Bug]),
        ("WARNING: held lock freed!|stack backtrace:|TRACE|stack backtrace:|TRACE", &[Bug]),
        ("BUG: known|TRACE|acme: unknown|TRACE", &[Bug, KernelReport]),
        ("<2>kernel BUG at a.c:1!|invalid opcode: 0000 [#1] SMP|TRACE", &[Bug]),
        ("stack segment: 0000 [#1] SMP|TRACE", &[Oops]),
        ("INFO: task a:1 blocked in I/O wait for more than 9 seconds.|TRACE", &[HungTask]),
        ("rcu: self-detected stall on CPU|TRACE|NMI backtrace for cpu 1|TRACE", &[SoftLockup]),
        ("a invoked oom-killer: x|TRACE|Out of memory: Killed process 1", &[OomKill]),
        ("task:a state:D|TRACE|FAULT_INJECTION: forcing a failure.|TRACE", &[]),
        ("I/O error, dev vdb|<1>XFS (vdb): Filesystem has been shut down", &[IoError]),
        ("    not ok 2 - adds|    not ok 3 later # SKIP|ok 4 fine", &[Bug]),
        ("<12>testing BUG: 1234|<12>BUG 1234 is fixed", &[]),
        ("acme: BUG: no buffer", &[Bug]),
    ];
    for (lines, expected) in table {
        let found: Vec<_> = of_both_logs(lines).iter().map(|finding| finding.ailment).collect();
        assert_eq!(found, *expected, "{lines}");
    }
}

#[test]
fn an_allowed_message_hides_no_other_report() {
    use Ailment::{Bug, KernelReport, Oops};
    let allowed = AllowedHealth::new(&["planned".to_owned()]).unwrap();
    let table: &[(&str, u64, &[Ailment])] = &[
        ("acme: BUG: planned|acme: ring is inconsistent|TRACE", 0, &[KernelReport]),
        ("BUG: planned|<2>acme: lost a buffer", 0, &[KernelReport]),
        ("<2>acme: planned|acme: ring is inconsistent|TRACE", 0, &[KernelReport]),
        ("BUG: planned|stack segment: 0000 [#1] SMP|TRACE", 128, &[Oops]),
        ("BUG: planned", 128, &[Oops]),
        ("INFO: task planned:1 blocked for more than 9 seconds.|TRACE", 512, &[Bug]),
        ("BUG: planned|TRACE", 0, &[]),
        ("acme: planned|TRACE", 0, &[]),
        ("BUG: KASAN: use-after-free in planned|Read of size 8|TRACE", 32, &[]),
        ("WARNING: CPU: 0 PID: 7 at planned.c:1|Modules linked in: acme|TRACE", 512, &[]),
    ];
    for (lines, taint, expected) in table {
        let unexpected = allowed.unexpected(&of_tainted_logs(lines, *taint, &allowed));
        let found: Vec<_> = unexpected.iter().map(|finding| finding.ailment).collect();
        assert_eq!(found, *expected, "{lines}");
    }
}

#[test]
fn a_report_includes_the_explanation_before_its_heading() {
    for lines in [
        "---[ cut here ]---|the cause|WARNING: CPU: 0 PID: 7 at a.c:1|TRACE",
        "the cause|---[ cut here ]---|kernel BUG at a.c:1!|TRACE",
        "# adds: EXPECTATION FAILED at a.c:1|the cause|not ok 1 adds",
        "the cause|and more|TRACE",
    ] {
        assert!(of_both_logs(lines)[0].trace.contains("the cause"), "{lines}");
    }
}

#[test]
fn lockdep_that_has_stopped_is_a_report() {
    for (value, count) in [(1, 0), (0, 1)] {
        let mut scan = HealthScan::new("web", AllowedHealth::default());
        let answer = format!("0\n==> /proc/lockdep_stats <==\n debug_locks:   {value}\n");
        assert!(guest::scan_answer(answer.as_bytes(), &GuestPosition::default(), &mut scan));
        assert_eq!(scan.findings().len(), count);
    }
}

#[expect(clippy::disallowed_methods, reason = "the test runs the guest's script")]
fn read_journal(journalctl: &str, journal: &str) -> std::process::Output {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("system.journal"), journal).unwrap();
    let script =
        format!("journalctl() {{ {journalctl}; }}\n{}", crate::guest::health::JOURNAL.text);
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", &script, "sh", "", "", &signs::journal_pattern(), "*.journal"]);
    shell.current_dir(&dir).output().unwrap()
}

#[test]
fn a_journal_is_read_again_if_a_file_was_renamed_meanwhile() {
    let journal =
        "kernel: I/O error, dev vda\n".repeat(1000) + "kernel: BUG: seen\nDEBUG: no bug\n";
    // The first reading meets the renaming, and shows nothing.
    let output = read_journal("mv system.journal system@1.journal || cat *.journal", &journal);
    assert!(output.status.success());
    assert!(output.stdout.ends_with(b"kernel: BUG: seen\n"));
}

#[test]
fn an_unreadable_journal_is_not_an_empty_one() {
    assert!(read_journal("true", "").status.success());
    assert!(!read_journal("false", "").status.success());
}
