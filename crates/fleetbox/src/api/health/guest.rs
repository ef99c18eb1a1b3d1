//! The part of the health check that runs commands in the guest, to read its journal, its kernel log and the state of
//! its kernel. The scripts are in `crates/fleetbox/guest/health/`.
//!
//! [`position`] records where those logs end at the *mark*, the moment from which the check counts problems. [`read`]
//! later scans what has been added. It also compares the kernel's *taint* flags, which the kernel sets after an oops or
//! a warning and never clears. They reveal a problem even if its message has been lost.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::finding::{Ailment, Finding};
use super::reports::parse_seconds;
use super::scan::{CurrentBoot, HealthScan, LineSource};
use super::sections::{self, Section};
use super::{hang, kmsg, signs};
use crate::api::vm::Vm;
use crate::api::vm::info::State;
use crate::base::error::{ErrorKind, Result};
use crate::base::timeouts;
use crate::guest::{Script, health};
use crate::ssh::Command;

/// How long a guest may take to answer questions about its health. A healthy emulated guest answers in a second or two;
/// a guest whose journal is flooded takes longer.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_mins(5);
/// Shell patterns for the journal's files (systemd-journald.service(8)).
const JOURNAL_FILES: &str = "/run/log/journal/*/* /var/log/journal/*/*";
/// `KERN_WARNING`. The console only shows messages whose level is below the console's own.
const WARNING_LEVEL: u8 = 4;
const LOG_BYTES_MAX: u64 = 64 << 20;

// Bits of /proc/sys/kernel/tainted (`Documentation/admin-guide/tainted-kernels.rst`). Sanitizers set `TAINT_BAD_PAGE`.
const TAINT_MACHINE_CHECK: u64 = 1 << 4;
const TAINT_BAD_PAGE: u64 = 1 << 5;
const TAINT_DIE: u64 = 1 << 7;
const TAINT_WARN: u64 = 1 << 9;

/// The state of a guest at a mark. The default is the beginning of the boot.
#[derive(Debug, Clone, Default)]
pub(super) struct GuestPosition {
    /// The host time at which the guest's uptime was zero. The timestamps of kernel messages count from then.
    pub booted: Option<SystemTime>,
    boot_id: String,
    uptime: Duration,
    taint: u64,
    is_lockdep_off: bool,
    /// The last record in the kernel log. Only the records after it are scanned.
    last_kernel_line: String,
    log: LogPosition,
}

/// Which log the check reads, and from where.
#[derive(Debug, Clone, Default)]
enum LogPosition {
    /// The kernel log, from its beginning.
    #[default]
    Boot,
    /// The kernel log, from the mark. This is for a guest without a journal.
    KernelLog,
    /// The journal from this cursor, and the kernel log as well. An empty cursor stands for the beginning of the boot.
    Journal(String),
}

impl GuestPosition {
    /// The beginning of this boot's journal. A lean guest boots without systemd and has no journal, so its kernel log
    /// is used.
    pub(super) fn at_journal_start(vm: &Vm) -> Self {
        let log = if vm.record().is_lean() {
            LogPosition::Boot
        } else {
            LogPosition::Journal(String::new())
        };
        Self { log, ..Self::default() }
    }
}

/// Runs the script through the guest agent if there is one, because the test may have broken SSH or sudo.
fn health_command(vm: &Vm, script: Script) -> Command {
    let mut command = vm.script(script);
    command.for_fleetbox().prefer_agent().output_limit_bytes(LOG_BYTES_MAX);
    command
}

/// Asks the guest where its logs end now.
///
/// `is_new` says that the VM has only just started. If it is a fork (a VM restored from a snapshot), it may then answer
/// with the mark that was saved just before its snapshot, which saves running journalctl.
pub(super) async fn position(vm: &Vm, is_new: bool) -> Result<GuestPosition> {
    let mut command = health_command(vm, health::MARK);
    if !vm.has_capability(|can| can.guest) {
        // The fake backend has a stand-in for journalctl, but no journald by which the script could detect a journal.
        command.arg("journal");
    } else if is_new {
        command.arg("saved");
    }
    let output = command.sudo().timeout(ANSWER_TIMEOUT).output().await?;

    // Each line of the output has a key and a value.
    let text = output.stdout_text();
    let value = |key: &str| text.lines().find_map(|line| line.strip_prefix(key));
    let log = match value("journal ") {
        Some(cursor) => LogPosition::Journal(cursor.to_owned()),
        // The script always prints the boot ID, so it has not run at all: sudo has failed.
        None if value("boot ").is_none() => GuestPosition::at_journal_start(vm).log,
        None => LogPosition::KernelLog,
    };

    // A saved mark has the uptime at which it was taken, and the present uptime as `now`.
    let uptime = value("uptime ").and_then(parse_seconds);
    let uptime_now = value("now ").and_then(parse_seconds).or(uptime);
    Ok(GuestPosition {
        booted: uptime_now.and_then(|uptime| SystemTime::now().checked_sub(uptime)),
        boot_id: value("boot ").unwrap_or_default().to_owned(),
        uptime: uptime.unwrap_or_default(),
        taint: value("taint ").and_then(|taint| taint.parse().ok()).unwrap_or(0),
        is_lockdep_off: is_lockdep_off(&text),
        last_kernel_line: value("kernel ").unwrap_or_default().to_owned(),
        log,
    })
}

/// Scans the guest's logs since the mark. If the guest is running but its logs cannot be read, returns the reason.
/// Returns `None` after a successful scan, and for a VM that is not running.
pub(super) async fn read(
    vm: &Vm,
    since: &GuestPosition,
    timeout: Duration,
    scan: &mut HealthScan,
) -> Result<Option<String>> {
    // The fake backend runs commands on the host, whose kernel log must not be scanned.
    if !vm.has_capability(|can| can.guest) && !matches!(since.log, LogPosition::Journal(_)) {
        return Ok(None);
    }

    // The guest may be rebooting or shutting down, which kills the script or breaks the connection. That is not a
    // problem of its health, so keep trying until it answers again or has stopped.
    let began = Instant::now();
    let mut backoff = timeouts::REBOOT_POLL;
    let mut command = log_command(vm, since, scan);
    while vm.state().await? == State::Running {
        let remaining = timeout.saturating_sub(began.elapsed());
        let Ok(answer) = tokio::time::timeout(remaining, command.output()).await else {
            let cause = hang::explain_silence(vm).await;
            let seconds = timeout.as_secs();
            return Ok(Some(format!("the guest did not answer within {seconds} s: {cause}")));
        };

        match answer {
            // The script was killed, so try again.
            Ok(output) if output.status.signal().is_some() => {}
            Ok(output) => {
                // The script has ended by itself, so no reboot explains a failure, and there is no retry. Its output is
                // scanned even then, since it may show the cause.
                let is_valid = scan_answer(&output.stdout, since, scan);
                if is_valid && output.status.success() {
                    return Ok(None);
                }
                let stderr = output.stderr_text().replace('\n', "; ");
                return Ok(Some(format!(
                    "reading its log failed with {}: {stderr:.300}",
                    output.status
                )));
            }
            // Waiting does not help after a panic, or after an error that a reboot cannot explain.
            Err(e) if signs::is_panic(&e.line()) || !is_unreachable(e.kind()) => {
                return Ok(Some(e.line()));
            }
            // The VM is running, but this handle is closed: the VM was stopped, and started again through another one.
            Err(e) if e.kind() == ErrorKind::NotRunning => {
                if let Some(reopened) = vm.reopened().await? {
                    command = log_command(&reopened, since, scan);
                }
            }
            Err(e) => log::debug!("cannot read the guest's log yet: {}", e.report()),
        }
        backoff.pause().await;
    }
    Ok(None)
}

/// Builds the command that prints the guest's logs since the mark. `scan` has seen the console by now.
fn log_command(vm: &Vm, since: &GuestPosition, scan: &HealthScan) -> Command {
    if let LogPosition::Journal(cursor) = &since.log {
        let mut command = health_command(vm, health::JOURNAL);
        command.args([&since.boot_id, cursor, &signs::journal_pattern(), JOURNAL_FILES]).sudo();
        // With this argument, the script also asks systemd which units have failed since then.
        if vm.has_capability(|can| can.guest) {
            command.arg(since.uptime.as_micros().to_string());
        }
        return command;
    }

    // Given the taint at the mark, the script skips the kernel log if the kernel is untainted and the console has shown
    // everything. That shortcut is not allowed in two cases:
    //
    // - The console has a line whose author only the kernel log can show.
    // - The kernel or its modules are the user's. A fork's console lacks the boot, and UBSAN sets no taint flag.
    let may_skip = !scan.has_ambiguous_line && !vm.record().spec.has_own_kernel_code();
    // The script calls sudo itself, and only if it does read the log.
    let mut command = health_command(vm, health::KERNEL_LOG);
    command.arg(if may_skip { since.taint.to_string() } else { String::new() });
    command.arg(health::KERNEL_STATE.code());
    command
}

fn is_unreachable(kind: ErrorKind) -> bool {
    use ErrorKind as K;
    matches!(kind, K::NotRunning | K::Connect | K::ConnectionLost | K::TimedOut)
}

/// Scans the output of [`log_command`]: a line with the taint flags, any lines from the journal, and then named
/// sections with the kernel log and various kernel files. Returns `false` if the output does not begin with the taint
/// flags.
pub(super) fn scan_answer(answer: &[u8], since: &GuestPosition, scan: &mut HealthScan) -> bool {
    let sections = sections::split(answer);
    let head = sections::text(&sections, "");
    let mut head_lines = head.lines();
    let Some(taint) = head_lines.next().and_then(|line| line.parse::<u64>().ok()) else {
        return false;
    };

    // The journal's timestamps are Unix times.
    scan.begin_source(LineSource::Journal, Some(UNIX_EPOCH));
    for line in head_lines {
        scan.scan_line(line);
    }
    scan_kernel_log(&sections::text(&sections, "log"), since, scan);
    scan.add_leaks(&sections::text(&sections, "/sys/kernel/debug/kmemleak"));

    let boot = parse_current_boot(&sections);
    let has_rebooted = !since.boot_id.is_empty() && boot.id != since.boot_id;
    scan.boot = Some(boot);
    scan.builds.note_answer(&sections, taint, has_rebooted);

    report_unexplained_taint(taint, since, scan);

    // lockdep sets no taint flag, but it turns itself off at its first report.
    let is_off_now = is_lockdep_off(&sections::text(&sections, "/proc/lockdep_stats"));
    if is_off_now
        && !since.is_lockdep_off
        && !scan.is_explained_by(|finding| finding.ailment.has_trace())
    {
        let text = "lockdep has turned itself off, so locks are not checked";
        scan.report(Ailment::KernelReport, text);
    }
    true
}

/// Scans the records after the mark. The guest always sends its whole kernel log.
fn scan_kernel_log(log: &str, since: &GuestPosition, scan: &mut HealthScan) {
    match &since.log {
        LogPosition::Boot => scan.begin_source(LineSource::BootLog, None),
        _ => scan.begin_source(LineSource::KernelLog, since.booted),
    }

    let marked_line = since.last_kernel_line.trim_end();
    let is_marked = |line: &str| !marked_line.is_empty() && line.trim_end() == marked_line;
    let old_line_count = log.lines().position(is_marked).map_or(0, |index| index + 1);

    // If the marked line is gone, the kernel's ring buffer may have wrapped, and the log may begin in the middle of a
    // report that the console has shown already. Its call trace must not count as a new report of an unknown kind.
    if old_line_count == 0 && scan.any_finding(|finding| finding.ailment.has_trace()) {
        scan.expect_trace();
    }

    for record in log.lines().skip(old_line_count) {
        if let Some(lines) = kmsg::decode_record(record) {
            for line in &lines {
                scan.scan_line(line);
            }
        } else {
            // The script has fallen back to dmesg, whose lines need no decoding.
            scan.scan_line(record);
        }
    }
}

fn parse_current_boot(sections: &[Section<'_>]) -> CurrentBoot {
    // The first of the numbers in this file is the console's level.
    let levels = sections::text(sections, "/proc/sys/kernel/printk");
    let console_level = levels.split_whitespace().next().and_then(|level| level.parse::<u8>().ok());
    CurrentBoot {
        id: sections::text(sections, "/proc/sys/kernel/random/boot_id").trim().to_owned(),
        is_quiet: console_level.is_some_and(|level| level <= WARNING_LEVEL),
    }
}

/// Adds a finding for each new taint flag that no finding so far accounts for. This catches a report that was cleared
/// from the log, or whose wording is unknown.
fn report_unexplained_taint(taint: u64, since: &GuestPosition, scan: &mut HealthScan) {
    let new_flags = taint & !since.taint;

    let has_died = new_flags & (TAINT_DIE | TAINT_BAD_PAGE) != 0;
    if has_died && !scan.is_explained_by(Finding::is_kernel_failure) {
        let text = format!("an oops or a memory error has tainted the kernel ({taint})");
        scan.report(Ailment::Oops, &text);
    }

    let has_warned = new_flags & TAINT_WARN != 0;
    let is_bug_or_oops =
        |finding: &Finding| matches!(finding.ailment, Ailment::Bug | Ailment::Oops);
    if has_warned && !scan.is_explained_by(is_bug_or_oops) {
        scan.report(Ailment::Bug, &format!("a WARNING has tainted the kernel ({taint})"));
    }

    if new_flags & TAINT_MACHINE_CHECK != 0 {
        scan.report(Ailment::KernelReport, "a machine check has tainted the kernel");
    }
}

/// Whether the lines from `/proc/lockdep_stats` say that the kernel's lock checker has stopped.
fn is_lockdep_off(statistics: &str) -> bool {
    statistics.lines().any(|line| line.split_whitespace().eq(["debug_locks:", "0"]))
}
