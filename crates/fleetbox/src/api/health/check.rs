//! Owns the health check that tests, crash tests, fault searches, `run` and `runner` share, and the text of its report.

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

/// How long a guest may take to answer when its silence would not be a failure.
const BRIEF_ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
const FINDINGS_SHOWN: usize = 20;
const TRACES_SHOWN: usize = 3;

/// Watches one VM from a moment on.
pub struct HealthCheck {
    vm: Vm,
    mark: HealthMark,
    allowed: AllowedHealth,
    /// Findings from logs that are gone by now, or that precede the mark.
    saved: Mutex<Vec<Finding>>,
    own_code: Mutex<OwnCodeState>,
}

/// What the scans so far have shown of the caller's kernel and modules.
#[derive(Default)]
struct OwnCodeState {
    has_added: bool,
    /// This outlasts a reboot.
    has_loaded_one: bool,
    is_loading: bool,
    /// The ID of the last boot that was seen, if its console is quiet and its log has not been saved.
    quiet_boot: Option<String>,
    /// The outdated builds that ran when the test last ended a boot. They count unless the guest is seen again.
    outdated: Vec<String>,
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

    /// Watches for every kind of problem from now on.
    pub async fn begin(vm: &Vm, allowed: &AllowedHealth) -> Result<Self> {
        Ok(Self::new(vm, vm.health_mark().await?, allowed))
    }

    /// The same for a VM that has only just started, which is quicker if it is a fork.
    pub(crate) async fn of_new_vm(vm: &Vm, allowed: &AllowedHealth) -> Result<Self> {
        Ok(Self::new(vm, vm.take_health_mark(true).await?, allowed))
    }

    /// Watches only the kernel, including the oopses and bugs of its boot. This runs no command in the guest yet.
    pub async fn of_kernel(vm: &Vm, allowed: &AllowedHealth) -> Result<Self> {
        let mut check = Self::of_whole_console(vm, allowed);
        check.mark.console = console::position(vm).await?;
        check.mark.console.includes_boot = vm.record().spec.has_own_kernel_code();
        Ok(check)
    }

    /// The same for a VM that nobody watched when it started.
    pub(crate) fn of_whole_console(vm: &Vm, allowed: &AllowedHealth) -> Self {
        let guest = GuestPosition::default();
        let mark = HealthMark { at: SystemTime::now(), console: ConsolePosition::default(), guest };
        Self::new(vm, mark, allowed)
    }

    /// Also counts the kernel reports before the mark, if the kernel or its modules are the user's own.
    pub async fn including_boot(mut self) -> Result<Self> {
        if self.vm.record().spec.has_own_kernel_code() {
            let boot = Self::of_whole_console(&self.vm, &self.allowed);
            let mut findings = boot.findings().await?;
            self.own_code = boot.own_code;
            findings.retain(|it| it.ailment == Ailment::Panic || it.counts_during_boot());
            *unpoisoned(&self.saved) = findings;
        }
        Ok(self)
    }

    /// The same for [`HealthCheck::of_kernel`], which reads the boot at the end anyway. It asks the guest now only if the boot
    /// can survive a module's crash. In a plain lean boot, only init loads the caller's modules.
    pub async fn including_risky_boot(self) -> Result<Self> {
        let kernel = &self.vm.record().spec.kernel;
        if kernel.lean && !kernel.args.contains("load=") {
            Ok(self)
        } else {
            self.including_boot().await
        }
    }

    /// After [`HealthCheck::including_boot`], the report of a module that has crashed while the boot loaded it. No test can
    /// run then, because `modprobe` would wait for that module for ever.
    pub fn crash_at_boot(&self) -> Option<String> {
        let findings = self.allowed.unexpected(&unpoisoned(&self.saved));
        let has_crashed = unpoisoned(&self.own_code).is_loading
            && findings.iter().any(Finding::is_kernel_failure);
        has_crashed
            .then(|| format!("a module crashed during the boot:\n{}", health_report(&findings)))
    }

    /// The warnings of the last scan about the builds that run.
    pub fn build_warnings(&self) -> Vec<String> {
        let modules = unpoisoned(&self.own_code);
        let lines = modules.warnings.iter().map(|it| format!("{}: {it}", self.vm.label()));
        let unexpected = lines.filter(|line| !self.allowed.matches(line));
        unexpected.take(FINDINGS_SHOWN).map(|line| harmless(line.as_bytes())).collect()
    }

    /// Says so if the scans have seen none of these VMs load a module that the caller has added.
    pub fn unused_modules<'a>(checks: impl Iterator<Item = &'a Self> + Clone) -> Option<String> {
        if checks.clone().any(|check| unpoisoned(&check.own_code).has_loaded_one) {
            return None;
        }
        let check = checks.into_iter().find(|check| unpoisoned(&check.own_code).has_added)?;
        let source = check.vm.record().spec.modules()?.display();
        let message = format!("no module from {source} was ever loaded; load one with modprobe");
        (!check.allowed.matches(&message)).then_some(message)
    }

    /// Makes the VM's handle save the findings before it reboots, stops, reverts or destroys the VM, which loses its logs.
    pub(crate) fn attached(self) -> Arc<Self> {
        let check = Arc::new(self);
        check.vm.set_watcher(Arc::downgrade(&check));
        check
    }

    /// All findings so far, including the allowed ones.
    pub async fn findings(&self) -> Result<Vec<Finding>> {
        self.findings_within(ANSWER_TIMEOUT).await
    }

    /// The same without a long wait, for when the verdict does not depend on the guest's answer.
    pub async fn findings_at_hand(&self) -> Result<Vec<Finding>> {
        self.findings_within(BRIEF_ANSWER_TIMEOUT).await
    }

    async fn findings_within(&self, patience: Duration) -> Result<Vec<Finding>> {
        let mut scan = HealthScan::new(self.vm.label(), self.allowed.clone());
        for finding in unpoisoned(&self.saved).iter() {
            scan.add(finding.clone());
        }
        self.vm.scan_health(&self.mark, patience, &mut scan).await?;
        if self.vm.record().spec.has_own_kernel_code() && self.vm.is_able(|can| can.guest) {
            self.notice_lost_log(&mut scan).await?;
            self.compare_builds(&mut scan).await?;
        }
        Ok(scan.findings())
    }

    /// Once a boot has ended, only its console is left, and a quiet one does not show a WARNING.
    async fn notice_lost_log(&self, scan: &mut HealthScan) -> Result<()> {
        let quiet_boot = unpoisoned(&self.own_code).quiet_boot.clone();
        let has_ended = match (quiet_boot, &scan.boot) {
            (None, _) => false,
            (Some(id), Some(now)) => id != now.id,
            (Some(_), None) => self.vm.state().await? == State::Stopped,
        };
        let mut modules = unpoisoned(&self.own_code);
        if has_ended {
            let text = "a boot with a quiet console has ended, so its reports are lost; raise the console's log level to 5";
            scan.report(Ailment::KernelReport, text);
            // Nor can anyone say that it loaded no module.
            modules.has_loaded_one = true;
        } else if let Some(now) = &scan.boot {
            modules.quiet_boot = now.is_quiet.then(|| now.id.clone());
        }
        Ok(())
    }

    async fn compare_builds(&self, scan: &mut HealthScan) -> Result<()> {
        if scan.boot.is_none() {
            for problem in &unpoisoned(&self.own_code).outdated {
                scan.report(Ailment::WrongBuild, problem);
            }
        }
        let asked = self.vm.engine().given_code(self.vm.id(), Some(scan.builds.loaded_names()));
        let spec = &self.vm.record().spec;
        let given = match asked.await {
            Ok(Some(given)) => given,
            Err(e) if e.kind() != ErrorKind::ProtocolMismatch => return Err(e),
            // The VM was destroyed, or only its initrd is the caller's.
            _ if scan.boot.is_none() || spec.kernel.file.is_none() => return Ok(()),
            _ => {
                let warning = "its kernel and modules are not verified, because an earlier release has read them";
                unpoisoned(&self.own_code).warnings = vec![warning.to_owned()];
                return Ok(());
            }
        };
        let mut verdict = scan.builds.compare(&given);
        // A snapshot is meant to keep its builds.
        if given.host_key != self.vm.record().host_key {
            verdict.warnings.append(&mut verdict.outdated);
        }
        for problem in verdict.wrong.iter().chain(&verdict.outdated) {
            scan.report(Ailment::WrongBuild, problem);
        }
        let mut modules = unpoisoned(&self.own_code);
        modules.has_added = verdict.has_added_modules;
        modules.has_loaded_one |= verdict.has_loaded_one;
        modules.is_loading = scan.builds.is_loading_module();
        modules.warnings = verdict.warnings;
        Ok(())
    }
}

impl LogWatcher for HealthCheck {
    fn save_findings(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            match self.findings_at_hand().await {
                Ok(mut findings) => {
                    // Tests stop and revert guests that they have broken on purpose.
                    findings.retain(|finding| finding.ailment != Ailment::Unreadable);
                    // A test may rebuild its kernel, and then restart the VM for that very reason.
                    let outdated = findings.extract_if(.., |it| it.line.ends_with(RESTART_HINT));
                    let outdated: Vec<_> = outdated.map(|finding| finding.line).collect();
                    *unpoisoned(&self.saved) = findings;
                    let mut modules = unpoisoned(&self.own_code);
                    modules.outdated = outdated;
                    modules.quiet_boot = None;
                }
                // The host has failed, which the caller's next step reports.
                Err(e) => {
                    log::warn!("cannot check the health of {}: {}", self.vm.name(), e.report());
                }
            }
        })
    }
}

/// The answer of [`health_problems`].
pub struct HealthProblems {
    /// These would fail a test.
    pub findings: Vec<Finding>,
    /// These would not.
    pub warnings: Vec<String>,
}

/// The problems that would fail the VM's test now. Outside a test, all problems since the VM booted.
pub async fn health_problems(vm: &Vm, allowed: &AllowedHealth) -> Result<HealthProblems> {
    let of_test =
        vm.watcher().and_then(|watcher| (watcher as Arc<dyn Any + Send + Sync>).downcast().ok());
    let check = of_test.unwrap_or_else(|| {
        let mut check = HealthCheck::of_whole_console(vm, allowed);
        check.mark.guest = GuestPosition::at_journal_start(vm);
        Arc::new(check)
    });
    let mut findings = allowed.unexpected(&check.allowed.unexpected(&check.findings().await?));
    let doubts = findings.extract_if(.., |it| check.allowed.only_warns_of(it));
    let warnings = doubts.map(|it| it.to_string()).chain(check.build_warnings()).collect();
    // Only the console of a stopped or paused VM was read, which does not prove that it is healthy.
    if findings.is_empty() && vm.state().await? != State::Running {
        return Err(vm.mine(Error::not_running(vm.name())));
    }
    Ok(HealthProblems { findings, warnings })
}

/// Whether the finding fails a check that only insists on a sound kernel.
pub fn fails_kernel_check(finding: &Finding) -> bool {
    finding.is_kernel_failure() || finding.ailment == Ailment::Unreadable
}

/// An indented list of the findings with their traces, kernel failures first. Its length is bounded.
pub fn health_report(findings: &[Finding]) -> String {
    let mut sorted: Vec<_> = findings.iter().collect();
    sorted.order_by_key(|finding| !finding.is_kernel_failure());
    let mut lines = Vec::new();
    let mut traces = 0;
    let mut trace_bytes = 0;
    for finding in sorted.into_iter().take(FINDINGS_SHOWN) {
        lines.push(format!("  {:.500}", finding.to_string()));
        let trace = finding.trace.trim_end();
        let has_room = traces == 0 || trace_bytes + trace.len() <= TRACE_BYTES_MAX;
        if traces < TRACES_SHOWN && has_room && trace.contains('\n') {
            traces += 1;
            trace_bytes += trace.len();
            lines.extend(trace.lines().map(|line| format!("    {line}")));
        }
    }
    if findings.len() > FINDINGS_SHOWN {
        lines.push(format!("  and at least {} more", findings.len() - FINDINGS_SHOWN));
    }
    lines.join("\n")
}
