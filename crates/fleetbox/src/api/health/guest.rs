//! Owns asking a guest for its journal or kernel log, and for its kernel's taint.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::finding::{Ailment, Finding};
use super::reports::parse_seconds;
use super::scan::{CurrentBoot, HealthScan, LineSource};
use super::{hang, kmsg, sections, signs};
use crate::api::vm::Vm;
use crate::api::vm::info::State;
use crate::base::error::{ErrorKind, Result};
use crate::base::timeouts;
use crate::guest::{Script, health};
use crate::ssh::Command;

/// How long a guest may take to answer questions about its health. A healthy emulated guest answers in a second or two;
/// a guest whose journal is flooded takes longer.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_mins(5);
/// The patterns of the journal's files (systemd-journald.service(8)).
const JOURNAL_FILES: &str = "/run/log/journal/*/* /var/log/journal/*/*";
/// The console only shows messages below its level.
const WARNING_LEVEL: u8 = 4;
const LOG_BYTES_MAX: u64 = 64 << 20;

// Bits of /proc/sys/kernel/tainted (`Documentation/admin-guide/tainted-kernels.rst`). Sanitizers report a bad page.
const TAINT_MACHINE_CHECK: u64 = 1 << 4;
const TAINT_BAD_PAGE: u64 = 1 << 5;
const TAINT_DIE: u64 = 1 << 7;
const TAINT_WARN: u64 = 1 << 9;

/// The state of a guest at a mark. The default is the beginning of the boot.
#[derive(Debug, Clone, Default)]
pub(super) struct GuestPosition {
    /// When the guest's kernel began to count, by the host's clock.
    pub booted: Option<SystemTime>,
    boot_id: String,
    uptime: Duration,
    taint: u64,
    is_lockdep_off: bool,
    last_kernel_line: String,
    log: LogPosition,
}

#[derive(Debug, Clone, Default)]
enum LogPosition {
    /// The beginning of the kernel log.
    #[default]
    Boot,
    /// The end of the kernel log, in a guest without a journal.
    KernelLog,
    /// A cursor. An empty one stands for the beginning of the boot.
    Journal(String),
}

impl GuestPosition {
    /// The beginning of this boot's journal. A lean guest only has its kernel log.
    pub(super) fn at_journal_start(vm: &Vm) -> Self {
        let log = if vm.record().is_lean() {
            LogPosition::Boot
        } else {
            LogPosition::Journal(String::new())
        };
        Self { log, ..Self::default() }
    }
}

fn health_command(vm: &Vm, script: Script) -> Command {
    let mut command = vm.script(script);
    command.for_fleetbox().prefer_agent().output_limit_bytes(LOG_BYTES_MAX);
    command
}

/// `is_new` allows the mark that the VM's snapshot has saved, for a VM that has only just started.
pub(super) async fn position(vm: &Vm, is_new: bool) -> Result<GuestPosition> {
    let mut command = health_command(vm, health::MARK);
    // A fake guest has a stand-in for journalctl, but no journald.
    if !vm.is_able(|can| can.guest) {
        command.arg("journal");
    } else if is_new {
        command.arg("saved");
    }
    let output = command.sudo().timeout(ANSWER_TIMEOUT).output().await?;
    let text = output.stdout_text();
    let value = |key: &str| text.lines().find_map(|line| line.strip_prefix(key));
    let log = match value("journal ") {
        Some(cursor) => LogPosition::Journal(cursor.to_owned()),
        // sudo has failed.
        None if value("boot ").is_none() => GuestPosition::at_journal_start(vm).log,
        None => LogPosition::KernelLog,
    };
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

/// Scans the log of a running guest. Returns the reason if it could not be read.
pub(super) async fn read(
    vm: &Vm,
    since: &GuestPosition,
    patience: Duration,
    scan: &mut HealthScan,
) -> Result<Option<String>> {
    // The kernel log of a fake guest is the host's.
    if !vm.is_able(|can| can.guest) && !matches!(since.log, LogPosition::Journal(_)) {
        return Ok(None);
    }
    let began = Instant::now();
    let mut backoff = timeouts::REBOOT_POLL;
    let mut command = log_command(vm, since, scan);
    // A guest that is rebooting or shutting down answers again, or stops.
    while vm.state().await? == State::Running {
        let remaining = patience.saturating_sub(began.elapsed());
        let Ok(answer) = tokio::time::timeout(remaining, command.output()).await else {
            let cause = hang::explain_silence(vm).await;
            return Ok(Some(format!(
                "the guest did not answer within {} s: {cause}",
                patience.as_secs()
            )));
        };
        match answer {
            Ok(output) if output.status.signal().is_some() => {}
            Ok(output) => {
                let has_taint = scan_answer(&output.stdout, since, scan);
                if has_taint && output.status.success() {
                    return Ok(None);
                }
                let said = output.stderr_text().replace('\n', "; ");
                return Ok(Some(format!(
                    "reading its log failed with {}: {said:.300}",
                    output.status
                )));
            }
            Err(e) if signs::is_panic(&e.line()) || !is_unreachable(e.kind()) => {
                return Ok(Some(e.line()));
            }
            // This handle was closed, and another one has started the VM again.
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

fn log_command(vm: &Vm, since: &GuestPosition, scan: &HealthScan) -> Command {
    if let LogPosition::Journal(cursor) = &since.log {
        let mut command = health_command(vm, health::JOURNAL);
        command.args([&since.boot_id, cursor, &signs::journal_pattern(), JOURNAL_FILES]).sudo();
        if vm.is_able(|can| can.guest) {
            command.arg(since.uptime.as_micros().to_string());
        }
        return command;
    }
    let mut command = health_command(vm, health::KERNEL_LOG);
    // A fork's console lacks the boot, and UBSAN leaves no taint. So the log of a user's kernel is always read.
    let may_skip = !scan.has_ambiguous_line && !vm.record().spec.has_own_kernel_code();
    command.arg(if may_skip { since.taint.to_string() } else { String::new() });
    command.arg(health::KERNEL_STATE.code());
    command
}

fn is_unreachable(kind: ErrorKind) -> bool {
    use ErrorKind as K;
    matches!(kind, K::NotRunning | K::Connect | K::ConnectionLost | K::TimedOut)
}

/// Returns false if the answer does not begin with the taint.
pub(super) fn scan_answer(answer: &[u8], since: &GuestPosition, scan: &mut HealthScan) -> bool {
    let sections = sections::split(answer);
    let head = sections::text(&sections, "");
    let mut journal = head.lines();
    let Some(taint) = journal.next().and_then(|line| line.parse::<u64>().ok()) else {
        return false;
    };
    scan.begin_source(LineSource::Journal, Some(UNIX_EPOCH));
    journal.for_each(|line| scan.scan_line(line));

    match &since.log {
        LogPosition::Boot => scan.begin_source(LineSource::BootLog, None),
        _ => scan.begin_source(LineSource::KernelLog, since.booted),
    }
    let log = sections::text(&sections, "log");
    let marked = since.last_kernel_line.trim_end();
    let is_marked = |line: &str| !marked.is_empty() && line.trim_end() == marked;
    let old_lines = log.lines().position(is_marked).map_or(0, |at| at + 1);
    // A log that has wrapped may begin in the middle of a report, which must not count as an unknown one.
    if old_lines == 0 && scan.any_finding(|finding| finding.ailment.has_trace()) {
        scan.expect_trace();
    }
    for record in log.lines().skip(old_lines) {
        match kmsg::decode_record(record) {
            Some(lines) => lines.iter().for_each(|line| scan.scan_line(line)),
            None => scan.scan_line(record),
        }
    }
    let levels = sections::text(&sections, "/proc/sys/kernel/printk");
    let console_level = levels.split_whitespace().next().and_then(|level| level.parse::<u8>().ok());
    scan.boot = Some(CurrentBoot {
        id: sections::text(&sections, "/proc/sys/kernel/random/boot_id").trim().to_owned(),
        is_quiet: console_level.is_some_and(|level| level <= WARNING_LEVEL),
    });
    let has_rebooted =
        scan.boot.as_ref().is_some_and(|now| !since.boot_id.is_empty() && now.id != since.boot_id);
    scan.add_leaks(&sections::text(&sections, "/sys/kernel/debug/kmemleak"));
    scan.builds.note_answer(&sections, taint, has_rebooted);

    // The taint also shows a report that was cleared from the log, or whose wording is unknown.
    let new = taint & !since.taint;
    if new & (TAINT_DIE | TAINT_BAD_PAGE) != 0 && !scan.is_explained_by(Finding::is_kernel_failure)
    {
        scan.report(
            Ailment::Oops,
            &format!("an oops or a memory error has tainted the kernel ({taint})"),
        );
    }
    if new & TAINT_WARN != 0
        && !scan.is_explained_by(|it| matches!(it.ailment, Ailment::Bug | Ailment::Oops))
    {
        scan.report(Ailment::Bug, &format!("a WARNING has tainted the kernel ({taint})"));
    }
    if new & TAINT_MACHINE_CHECK != 0 {
        scan.report(Ailment::KernelReport, "a machine check has tainted the kernel");
    }
    // lockdep sets no taint, but stops at its first report.
    if is_lockdep_off(&sections::text(&sections, "/proc/lockdep_stats"))
        && !since.is_lockdep_off
        && !scan.is_explained_by(|finding| finding.ailment.has_trace())
    {
        scan.report(
            Ailment::KernelReport,
            "lockdep has turned itself off, so locks are not checked",
        );
    }
    true
}

fn is_lockdep_off(statistics: &str) -> bool {
    statistics.lines().any(|line| line.split_whitespace().eq(["debug_locks:", "0"]))
}
