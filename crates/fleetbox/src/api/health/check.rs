//! The health check that tests, crash tests, fault searches, `run` and `runner` share, and the text of its report.
//!
//! A [`HealthCheck`] begins at a *mark*, a position in the VM's logs, and each request for findings scans the logs from
//! there. It adds two things to a plain [`Vm::health`]:
//!
//! - A reboot, stop or revert loses the guest's logs, so the check can save its findings before one of those.
//! - If the VM runs the user's own kernel or modules, problems during the boot count too, and the check verifies that
//!   the guest really runs those builds.

use std::any::Any;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;

pub use super::allowed::AllowedHealth;
use super::builds::RESTART_HINT;
use super::console::{self, ConsolePosition};
use super::finding::{Ailment, Finding};
use super::guest::{ANSWER_TIMEOUT, GuestPosition};
use super::mark::HealthMark;
use super::reports::TRACE_BYTES_MAX;
use super::scan::HealthScan;
use crate::api::vm::Vm;
use crate::api::vm::info::State;
use crate::api::vm::watcher::LogWatcher;
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::untrusted::console::harmless;

/// How long to wait for a guest in cases where its silence would not be a failure.
const BRIEF_ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
const FINDINGS_SHOWN: usize = 20;
const TRACES_SHOWN: usize = 3;

/// Finds the problems that one VM has had since the check began.
pub struct HealthCheck {
    vm: Vm,
    mark: HealthMark,
    allowed: AllowedHealth,
    /// The findings that a new scan would miss, because their logs are gone or they precede the mark.
    saved: Mutex<Vec<Finding>>,
    own_code: Mutex<OwnCodeState>,
}

/// What the scans so far have shown about the user's own kernel and modules.
#[derive(Default)]
struct OwnCodeState {
    /// Whether the user has added any modules.
    has_added: bool,
    /// Whether any scan has seen one of them loaded. This stays set after a reboot.
    has_loaded_one: bool,
    /// Whether the last scan found a module that had not finished loading.
    is_loading: bool,
    /// The ID of the last boot that was seen, if its console hides warnings and its findings have not been saved.
    quiet_boot: Option<String>,
    /// The messages about the outdated builds that were running when the findings were last saved. They only count if
    /// the guest does not answer again, because a restart may have loaded the new builds.
    outdated: Vec<String>,
    /// The last scan's warnings about builds.
    warnings: Vec<String>,
}

impl HealthCheck {
    fn new(vm: &Vm, mark: HealthMark, allowed: &AllowedHealth) -> Self {
        Self {
            vm: vm.clone(),
            mark,
            allowed: allowed.clone(),
            saved: Mutex::default(),
            own_code: Mutex::default(),
        }
    }

    /// Begins a check for every kind of problem from now on. This runs a command in the guest.
    pub async fn begin(vm: &Vm, allowed: &AllowedHealth) -> Result<Self> {
        Ok(Self::new(vm, vm.health_mark().await?, allowed))
    }

    /// Like [`HealthCheck::begin`], for a VM that has only just started. This is faster for a fork (a VM restored from
    /// a snapshot), which can use the mark that was saved in its snapshot.
    pub(crate) async fn begin_on_new_vm(vm: &Vm, allowed: &AllowedHealth) -> Result<Self> {
        Ok(Self::new(vm, vm.take_health_mark(true).await?, allowed))
    }

    /// Begins a check of only the kernel, including the oopses and bugs during its boot. It never reads the journal,
    /// and runs no command in the guest until the findings are requested.
    pub async fn of_kernel(vm: &Vm, allowed: &AllowedHealth) -> Result<Self> {
        let mut check = Self::for_whole_console(vm, allowed);
        check.mark.console = console::position(vm).await?;
        check.mark.console.includes_boot = vm.record().spec.has_own_kernel_code();
        Ok(check)
    }

    /// Like [`HealthCheck::of_kernel`], but reads the console from its beginning. This is for a VM whose check did not
    /// begin when it started.
    pub(crate) fn for_whole_console(vm: &Vm, allowed: &AllowedHealth) -> Self {
        let guest = GuestPosition::default();
        let mark = HealthMark { at: SystemTime::now(), console: ConsolePosition::default(), guest };
        Self::new(vm, mark, allowed)
    }

    /// If the kernel or its modules are the user's own, scans the boot now, so that its kernel reports count too.
    pub async fn including_boot(mut self) -> Result<Self> {
        if self.vm.record().spec.has_own_kernel_code() {
            let boot = Self::for_whole_console(&self.vm, &self.allowed);
            let mut findings = boot.findings().await?;
            // `crash_at_boot` needs to know whether this scan found a module still loading.
            self.own_code = boot.own_code;
            // Lockups and failed units do not count during a boot, where a busy host can cause them. Wrong builds need
            // not be saved, because every later scan compares the builds again.
            findings.retain(|finding| {
                finding.ailment == Ailment::Panic || finding.counts_during_boot()
            });
            *unpoisoned(&self.saved) = findings;
        }
        Ok(self)
    }

    /// Like [`HealthCheck::including_boot`], for a check from [`HealthCheck::of_kernel`].
    ///
    /// Such a check scans the boot at the end anyway, so an early scan only serves [`HealthCheck::crash_at_boot`]. It
    /// is skipped if the boot could not have survived a module's crash.
    pub async fn including_risky_boot(self) -> Result<Self> {
        // In a plain lean boot (one without systemd), only init loads the user's modules, and the boot does not survive
        // a crash of init. With the kernel argument `modules_load=`, another program loads modules too.
        let kernel = &self.vm.record().spec.kernel;
        if kernel.lean && !kernel.args.contains("load=") {
            Ok(self)
        } else {
            self.including_boot().await
        }
    }

    /// Returns a report if a module has crashed while the boot loaded it. No test can run then, because `modprobe`
    /// would wait for that module forever. This requires [`HealthCheck::including_boot`].
    pub fn crash_at_boot(&self) -> Option<String> {
        let findings = self.allowed.unexpected(&unpoisoned(&self.saved));
        let is_still_loading = unpoisoned(&self.own_code).is_loading;
        let has_crashed = is_still_loading && findings.iter().any(Finding::is_kernel_failure);
        has_crashed
            .then(|| format!("a module crashed during the boot:\n{}", health_report(&findings)))
    }

    /// The last scan's warnings about the kernel and module builds, except those that the user has allowed.
    pub fn build_warnings(&self) -> Vec<String> {
        let own_code = unpoisoned(&self.own_code);
        let label = self.vm.label();
        let lines = own_code.warnings.iter().map(|warning| format!("{label}: {warning}"));
        let unexpected = lines.filter(|line| !self.allowed.matches(line));
        unexpected.take(FINDINGS_SHOWN).map(|line| harmless(line.as_bytes())).collect()
    }

    /// Returns a warning if the user has added modules, but no scan has seen any of these VMs load one.
    pub fn unused_modules<'a>(checks: impl Iterator<Item = &'a Self> + Clone) -> Option<String> {
        if checks.clone().any(|check| unpoisoned(&check.own_code).has_loaded_one) {
            return None;
        }
        let check = checks.into_iter().find(|check| unpoisoned(&check.own_code).has_added)?;
        let source = check.vm.record().spec.modules()?.display();
        let message = format!("no module from {source} was ever loaded; load one with modprobe");
        if check.allowed.matches(&message) { None } else { Some(message) }
    }

    /// Registers the check with the VM's handle. The handle then has it save its findings before a reboot, stop, revert
    /// or destruction loses the guest's logs.
    pub(crate) fn attached(self) -> Arc<Self> {
        let check = Arc::new(self);
        check.vm.set_watcher(Arc::downgrade(&check));
        check
    }

    /// All findings so far, including the allowed ones.
    pub async fn findings(&self) -> Result<Vec<Finding>> {
        self.findings_within(ANSWER_TIMEOUT).await
    }

    /// Like [`HealthCheck::findings`], but waits only briefly for the guest. Use it if the verdict does not depend on
    /// the guest's answer.
    pub async fn findings_with_short_wait(&self) -> Result<Vec<Finding>> {
        self.findings_within(BRIEF_ANSWER_TIMEOUT).await
    }

    async fn findings_within(&self, timeout: Duration) -> Result<Vec<Finding>> {
        let mut scan = HealthScan::new(self.vm.label(), self.allowed.clone());
        for finding in unpoisoned(&self.saved).iter() {
            scan.add(finding.clone());
        }
        self.vm.scan_health(&self.mark, timeout, &mut scan).await?;
        // Only the fake backend, which boots no kernel, lacks the capability `guest`.
        if self.vm.record().spec.has_own_kernel_code() && self.vm.has_capability(|can| can.guest) {
            self.notice_lost_log(&mut scan).await?;
            self.compare_builds(&mut scan).await?;
        }
        Ok(scan.findings())
    }

    /// Adds a finding if a boot with a quiet console has ended before its findings were saved.
    ///
    /// Once a boot has ended, only its console output is left, and a quiet console does not show kernel warnings. So
    /// there is no way to know that the boot was healthy.
    async fn notice_lost_log(&self, scan: &mut HealthScan) -> Result<()> {
        let quiet_boot_id = unpoisoned(&self.own_code).quiet_boot.clone();
        let has_quiet_boot_ended = match (quiet_boot_id, &scan.boot) {
            (None, _) => false,
            (Some(id), Some(current)) => id != current.id,
            // The guest has not answered.
            (Some(_), None) => self.vm.state().await? == State::Stopped,
        };

        let mut own_code = unpoisoned(&self.own_code);
        if has_quiet_boot_ended {
            let text = "a boot with a quiet console has ended, so its reports are lost; raise the console's log level to 5";
            scan.report(Ailment::KernelReport, text);
            // That boot may also have loaded a module, so the warning about unused modules would be unfounded.
            own_code.has_loaded_one = true;
        } else if let Some(current) = &scan.boot {
            own_code.quiet_boot = current.is_quiet.then(|| current.id.clone());
        }
        Ok(())
    }

    /// Adds a finding for each kernel or module build that runs in place of the user's current one.
    async fn compare_builds(&self, scan: &mut HealthScan) -> Result<()> {
        // If the guest has not answered, for example because the test has stopped it, its last known state counts.
        let has_answered = scan.boot.is_some();
        if !has_answered {
            for problem in &unpoisoned(&self.own_code).outdated {
                scan.report(Ailment::WrongBuild, problem);
            }
        }

        // The engine has recorded which builds the VM was given when it started.
        let request = self.vm.engine().given_code(self.vm.id(), Some(scan.builds.loaded_names()));
        let spec = &self.vm.record().spec;
        let given = match request.await {
            Ok(Some(given)) => given,
            // An older remote host does not know this request. That counts as a missing record, not as a failure.
            Err(e) if e.kind() != ErrorKind::ProtocolMismatch => return Err(e),
            // There is no such record. That is normal if the VM was destroyed, or if only its initrd is the user's.
            _ if !has_answered || spec.kernel.file.is_none() => return Ok(()),
            _ => {
                // An earlier release of fleetbox has started the VM or serves its remote host, and kept no record.
                let warning = "its kernel and modules are not verified, because an earlier release has read them";
                unpoisoned(&self.own_code).warnings = vec![warning.to_owned()];
                return Ok(());
            }
        };

        let mut verdict = scan.builds.compare(&given);
        // A fork is recognized by its SSH host key, which differs from the key of the VM that was given the builds. A
        // snapshot is meant to keep its builds, so an outdated one is only a warning there.
        let is_fork = given.host_key != self.vm.record().host_key;
        if is_fork {
            verdict.warnings.append(&mut verdict.outdated);
        }
        for problem in verdict.wrong.iter().chain(&verdict.outdated) {
            scan.report(Ailment::WrongBuild, problem);
        }

        let mut own_code = unpoisoned(&self.own_code);
        own_code.has_added = verdict.has_added_modules;
        own_code.has_loaded_one |= verdict.has_loaded_one;
        own_code.is_loading = scan.builds.is_loading_module();
        own_code.warnings = verdict.warnings;
        Ok(())
    }

    /// Keeps the findings of a boot that is about to end, so that later scans include them. `findings` already contains
    /// those that were saved before, so it replaces them.
    fn save(&self, findings: Vec<Finding>) {
        let mut saved = Vec::new();
        let mut outdated = Vec::new();
        for finding in findings {
            // Tests stop and revert guests that they have broken on purpose, so a missing answer is no problem here.
            if finding.ailment == Ailment::Unreadable {
                continue;
            }
            // A test may have rebuilt its kernel, and now be restarting the VM to load it. So outdated builds are kept
            // apart, and the next scan decides whether they count.
            if finding.line.ends_with(RESTART_HINT) {
                outdated.push(finding.line);
            } else {
                saved.push(finding);
            }
        }

        *unpoisoned(&self.saved) = saved;
        let mut own_code = unpoisoned(&self.own_code);
        own_code.outdated = outdated;
        own_code.quiet_boot = None;
    }
}

impl LogWatcher for HealthCheck {
    fn save_findings(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            match self.findings_with_short_wait().await {
                Ok(findings) => self.save(findings),
                // This is a failure of the host. The reboot or stop that comes next reports it to the caller.
                Err(e) => {
                    log::warn!("cannot check the health of {}: {}", self.vm.name(), e.report());
                }
            }
        })
    }
}

/// The result of [`health_problems`].
pub struct HealthProblems {
    /// The problems that would fail a test.
    pub findings: Vec<Finding>,
    /// The problems that a test would only warn about.
    pub warnings: Vec<String>,
}

/// Implements `fleetbox health`. In a test, returns the problems that would fail that test now. Outside a test, returns
/// all problems since the VM booted.
pub async fn health_problems(vm: &Vm, allowed: &AllowedHealth) -> Result<HealthProblems> {
    let check = attached_check(vm).unwrap_or_else(|| {
        let mut check = HealthCheck::for_whole_console(vm, allowed);
        check.mark.guest = GuestPosition::at_journal_start(vm);
        Arc::new(check)
    });
    let all_findings = check.findings().await?;

    // Both the test's patterns and those of this call apply.
    let unexpected = allowed.unexpected(&check.allowed.unexpected(&all_findings));
    let mut findings = Vec::new();
    let mut warnings = Vec::new();
    for finding in unexpected {
        if check.allowed.is_only_a_warning(&finding) {
            warnings.push(finding.to_string());
        } else {
            findings.push(finding);
        }
    }
    warnings.extend(check.build_warnings());

    // For a stopped or paused VM, only the console was read. That can show a problem, but cannot prove there is none.
    if findings.is_empty() && vm.state().await? != State::Running {
        return Err(vm.label_error(Error::not_running(vm.name())));
    }
    Ok(HealthProblems { findings, warnings })
}

/// The check that a running test has [attached](HealthCheck::attached) to this VM, if any.
fn attached_check(vm: &Vm) -> Option<Arc<HealthCheck>> {
    let watcher = vm.watcher()?;
    (watcher as Arc<dyn Any + Send + Sync>).downcast().ok()
}

/// Whether the finding is a failure for a command that only requires a working kernel, such as `fleetbox runner`.
pub fn fails_kernel_check(finding: &Finding) -> bool {
    finding.is_kernel_failure() || finding.ailment == Ailment::Unreadable
}

/// Formats the findings as an indented list of bounded length. Kernel failures come first, and the first few findings
/// with a trace show it.
pub fn health_report(findings: &[Finding]) -> String {
    let mut sorted: Vec<_> = findings.iter().collect();
    sorted.order_by_key(|finding| !finding.is_kernel_failure());

    let mut lines = Vec::new();
    let mut trace_count = 0;
    let mut trace_bytes = 0;
    for finding in sorted.into_iter().take(FINDINGS_SHOWN) {
        lines.push(format!("  {:.500}", finding.to_string()));

        let trace = finding.trace.trim_end();
        // A trace of one line would only repeat the finding.
        let has_details = trace.contains('\n');
        // The first trace is shown whatever its length.
        let has_room = trace_count == 0 || trace_bytes + trace.len() <= TRACE_BYTES_MAX;
        if has_details && has_room && trace_count < TRACES_SHOWN {
            trace_count += 1;
            trace_bytes += trace.len();
            lines.extend(trace.lines().map(|line| format!("    {line}")));
        }
    }

    if findings.len() > FINDINGS_SHOWN {
        lines.push(format!("  and at least {} more", findings.len() - FINDINGS_SHOWN));
    }
    lines.join("\n")
}
