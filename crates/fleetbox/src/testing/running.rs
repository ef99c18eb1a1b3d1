//! Runs a body on VMs that have started, decides whether it failed, reports the failure and destroys the VMs.
//!
//! A body is a test, a setup function or the command of `fleetbox test`. Even a body that succeeds fails if the health
//! check finds a problem in a guest's logs.
//!
//! To *judge* a body is to combine its result and those problems, called *findings*, into a pass or a failure message.
//! A failure leaves a *bundle*: a directory of logs, with an HTML page that shows them.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::breakpoint::{PauseAt, pause_test};
use super::bundle::{self, TestRecord};
use super::machines::{Fleet, Machines, destroy};
use super::plan::TestPlan;
use super::runtime::TestRuntime;
use super::time_limit::{BodyLimit, TimeoutWatchdog};
use super::{Outcome, panic_location, stderr};
use crate::api::cluster::Cluster;
use crate::api::health::Finding;
use crate::api::health::check::{HealthCheck, health_report};
use crate::api::vm::Vm;
use crate::api::vm::info::State;
use crate::base::env;
use crate::base::erased::join::try_join_all;
use crate::base::error::{Error, ErrorKind, Result};
use crate::engine::{HostPool, now};

/// The timeout for destroying a test's VMs, which only involves killing each VMM and removing a directory.
const DESTROY_TIMEOUT: Duration = Duration::from_mins(1);

/// A test, or its setup, with running VMs.
pub(super) struct RunningTest<'a> {
    pub runtime: &'a TestRuntime,
    pub plan: &'a TestPlan,
    pub fleet: Fleet,
    pub record: TestRecord,
}

/// The kind of body, which decides whether it is expected to load one of the user's kernel modules.
#[derive(Clone, Copy)]
pub(super) enum BodyRole {
    Setup,
    Test,
    /// One of several tests that may share these VMs, as under pytest.
    Part,
}

/// How a body ended.
pub(super) enum BodyEnd<T> {
    Returned(T),
    Panicked(Box<dyn Any + Send>),
    /// It timed out, could not begin, or did not panic as expected.
    Failed(String),
}

impl<T: Outcome> BodyEnd<T> {
    fn failure(&self) -> Option<String> {
        match self {
            Self::Returned(outcome) => outcome.failure(),
            Self::Panicked(panic) => {
                let prefix = panic_location::take().map(|location| location + ": ");
                Some(prefix.unwrap_or_default() + &panic_location::message(panic.as_ref()))
            }
            Self::Failed(why) => Some(why.clone()),
        }
    }

    /// Applies `should_panic`: only a panic whose message contains `expected` is a success.
    fn expecting_panic(self, expected: &str) -> Self {
        let BodyEnd::Panicked(panic) = self else {
            let why = "the test did not panic as expected".to_owned();
            return if let BodyEnd::Returned(_) = self { BodyEnd::Failed(why) } else { self };
        };
        let message = panic_location::message(panic.as_ref());
        if message.contains(expected) {
            // The body returned no value, and `skipped` is the only way to make a passing one.
            return BodyEnd::Returned(T::skipped());
        }
        BodyEnd::Failed(format!(
            "the test panicked without the expected message \"{expected}\": {message}"
        ))
    }
}

impl RunningTest<'_> {
    /// Runs a Rust test's body, cleans up, and passes the result to the harness by returning or panicking.
    pub(super) fn run_to_end<M: Machines, T: Outcome>(
        mut self,
        body: impl FnOnce(&BodyLimit, M) -> Option<T>,
    ) -> T {
        let plan = self.plan;
        let machines = M::take(self.fleet.clone());
        self.pause_at(PauseAt::Start, "before its body");
        let (ending, failure) = self.run_and_judge(
            BodyRole::Test,
            plan.timeout,
            plan.expected_panic.as_deref(),
            |limit| body(limit, machines),
        );
        // A cleanup error is only reported if the test passed, so that it never hides the real failure.
        let destroyed = self.end(failure.as_deref());
        match (ending, failure) {
            (BodyEnd::Panicked(panic), _) => resume_unwind(panic),
            // The test returns its own error, which the harness prints.
            (BodyEnd::Returned(outcome), Some(_)) if outcome.failure().is_some() => outcome,
            (_, Some(failure)) => panic!("{failure}"),
            (BodyEnd::Returned(outcome), None) => {
                destroyed.unwrap_or_else(|e| panic!("failed to destroy the test's VMs: {e:?}"));
                outcome
            }
            (BodyEnd::Failed(why), None) => unreachable!("it is a failure: {why}"),
        }
    }

    /// Runs a body under the health check. Returns how the body ended, and the failure message if there is one. The
    /// health check can produce a failure even though the body succeeded.
    pub(super) fn run_and_judge<T: Outcome>(
        &mut self,
        role: BodyRole,
        timeout: Option<Duration>,
        expected_panic: Option<&str>,
        body: impl FnOnce(&BodyLimit) -> Option<T>,
    ) -> (BodyEnd<T>, Option<String>) {
        self.start_recording();
        panic_location::watch();
        let started = self.fleet.vms();
        let (ending, mut checks) = match self.runtime.block_on(self.begin_health_checks(&started)) {
            Ok(checks) => match checks.iter().find_map(|check| check.crash_at_boot()) {
                // A module crashed while loading, so a `modprobe` in the body would hang.
                Some(report) => (BodyEnd::Failed(report), checks),
                None => (self.run_body(timeout, body), checks),
            },
            Err(e) => {
                let text = format!("failed to inspect the test's VMs: {}", e.report());
                (BodyEnd::Failed(text), Vec::new())
            }
        };
        let ending = match expected_panic {
            Some(expected) => ending.expecting_panic(expected),
            None => ending,
        };
        self.record.body_failure = ending.failure().map(|why| (SystemTime::now(), why));
        // The logs are searched even after a failure, since a problem in a guest may be its cause and belongs on the
        // page.
        let examined = self.runtime.block_on(self.collect_findings(&started, &mut checks));
        let failure = self.judge(examined, &checks).or_else(|| self.judge_modules(&checks, role));
        (ending, failure)
    }

    /// Records the commands and progress of the VMs from now on.
    pub(super) fn start_recording(&self) {
        if env::is_on(env::TRACE) {
            self.record.transcript.echo_to(&self.plan.name, stderr::trace);
        }
        for vm in self.fleet.vms() {
            vm.session().record_to(&self.record.transcript);
            vm.on_progress(self.plan.status.reboot_listener(vm.label()));
        }
    }

    /// Begins a health check for each VM. It is attached to the VM's handle, which saves the findings before a reboot,
    /// stop or revert loses the logs.
    pub(super) async fn begin_health_checks(&self, vms: &[Vm]) -> Result<Vec<Arc<HealthCheck>>> {
        let begin = async |vm| {
            let check = HealthCheck::begin_on_new_vm(vm, &self.plan.allowed).await?;
            // The test is not responsible for what happened before a user's snapshot was taken.
            let is_new = self.plan.start.from.is_none();
            let check = if is_new { check.including_boot().await? } else { check };
            Ok(check.attached())
        };
        try_join_all(vms.iter().map(begin)).await
    }

    /// Collects the health findings of the `started` VMs and of any that the body added, for which it extends `checks`.
    pub(super) async fn collect_findings(
        &self,
        started: &[Vm],
        checks: &mut Vec<Arc<HealthCheck>>,
    ) -> Result<Vec<Finding>> {
        let has_failed = self.record.body_failure.is_some();
        for vm in self.members() {
            if !started.iter().any(|known| known.name() == vm.name()) {
                checks.push(HealthCheck::for_whole_console(&vm, &self.plan.allowed).into());
            }
            // The journal of a paused guest cannot be read.
            if !has_failed && vm.state().await? == State::Paused {
                vm.resume().await?;
            }
        }
        let findings = checks.iter().map(async |check| {
            // A failed body has already decided the verdict, so an unresponsive guest is not worth a long wait.
            if has_failed { check.findings_with_short_wait().await } else { check.findings().await }
        });
        Ok(try_join_all(findings).await?.concat())
    }

    /// Reports the failure, if there is one, and cleans up.
    pub(super) fn end(mut self, failure: Option<&str>) -> Result<()> {
        if let Some(failure) = failure {
            self.report(failure);
        }
        self.clean_up(failure.is_some())
    }

    /// Writes the failure bundle, pauses if `FLEETBOX_PAUSE=failed`, and returns the path of the failure page.
    pub(super) fn report(&mut self, failure: &str) -> Option<PathBuf> {
        self.record.members = self.members();
        let page = write_bundle(self.runtime, &self.record, failure);
        self.pause_at(PauseAt::Failure, &format!("after its failure: {failure}"));
        page
    }

    /// Destroys the VMs, unless the test failed and the user wants to keep them.
    pub(super) fn clean_up(self, has_failed: bool) -> Result<()> {
        if has_failed && self.keep_if_requested() {
            return Ok(());
        }
        let timed_out = |_| {
            Error::new(
                ErrorKind::TimedOut,
                format!("the VMs still exist after {DESTROY_TIMEOUT:?}"),
            )
        };
        self.runtime.block_on(async {
            tokio::time::timeout(DESTROY_TIMEOUT, destroy(self.members()))
                .await
                .map_err(timed_out)?
        })
    }

    pub(super) fn pause_at(&self, place: PauseAt, when: &str) {
        if self.plan.pause == place {
            self.runtime.block_on(pause_test(
                &self.members(),
                &format!("{} is paused {when}", self.plan.name),
            ));
        }
    }

    fn run_body<T>(
        &self,
        timeout: Option<Duration>,
        body: impl FnOnce(&BodyLimit) -> Option<T>,
    ) -> BodyEnd<T> {
        let limit = BodyLimit::from_now(&self.fleet.vms()[0], timeout.unwrap_or(Duration::MAX));
        // `body` enforces the deadline itself, but cannot do so while its thread is blocked.
        let _watchdog = timeout.map(|_| TimeoutWatchdog::start(self.fleet.clone(), limit.clone()));
        let expects_panic = self.plan.expected_panic.is_some();
        match catch_unwind(AssertUnwindSafe(|| body(&limit))) {
            Ok(Some(outcome)) => BodyEnd::Returned(outcome),
            // A body that hangs usually panics once the watchdog destroys its VMs. That must not satisfy `should_panic`.
            Err(panic) if !expects_panic || limit.left().is_some() => BodyEnd::Panicked(panic),
            Ok(None) | Err(_) => {
                let limit = humantime::format_duration(timeout.unwrap_or_default());
                BodyEnd::Failed(format!("the test did not finish within {limit}"))
            }
        }
    }

    /// Combines the body's result with the health findings into a failure message, or `None` for a pass. The body's own
    /// failure takes precedence.
    #[expect(clippy::print_stderr, reason = "the harness shows this output")]
    pub(super) fn judge(
        &mut self,
        examined: Result<Vec<Finding>>,
        checks: &[Arc<HealthCheck>],
    ) -> Option<String> {
        for warning in checks.iter().flat_map(|check| check.build_warnings()) {
            self.warn(warning);
        }
        let body_failure = self.record.body_failure.clone().map(|(_, why)| why);
        let findings = match examined {
            Ok(findings) => findings,
            Err(e) => {
                // Logs that could not be searched may hide a problem, so a body that has succeeded fails too.
                let unread = format!("failed to check the health of the VMs: {}", e.report());
                return body_failure.or(Some(unread));
            }
        };
        let mut unexpected = self.plan.allowed.unexpected(&findings);
        // Outside strict mode, a kernel's non-fatal reports and unexpected resets only cause a warning.
        let warn_only: Vec<_> =
            unexpected.extract_if(.., |it| self.plan.allowed.is_only_a_warning(it)).collect();
        if !warn_only.is_empty() {
            self.warn(format!("a strict test would fail for this:\n{}", health_report(&warn_only)));
        }
        // If the body has failed, only its own message is returned. The health problems may have caused that failure,
        // so they are printed here.
        for finding in unexpected.iter().filter(|_| body_failure.is_some() && !self.record.is_quiet)
        {
            let after = finding.at.and_then(|at| at.duration_since(self.record.began).ok());
            let when = after.map(|after| format!(" at {:.1} s", after.as_secs_f64()));
            eprintln!("problem{}: {finding}", when.unwrap_or_default());
        }
        self.record.findings = findings;
        let problems = || {
            let option = if self.plan.command_line.is_some() {
                "--allow-health PATTERN"
            } else {
                "allow_health = \"…\""
            };
            let hint = format!("if the test expects them, allow them with {option}");
            format!(
                "the health check found problems:\n{}\nhint: {hint}",
                health_report(&unexpected)
            )
        };
        body_failure.or_else(|| (!unexpected.is_empty()).then(problems))
    }

    /// Warns if none of the user's kernel modules was loaded. A strict test fails as inconclusive instead. A setup only
    /// prepares the VMs, and a part may leave the loading to another test on the same VMs, so neither fails.
    pub(super) fn judge_modules(
        &mut self,
        checks: &[Arc<HealthCheck>],
        role: BodyRole,
    ) -> Option<String> {
        let unused = HealthCheck::unused_modules(checks.iter().map(AsRef::as_ref))?;
        match role {
            BodyRole::Setup => {}
            BodyRole::Test if self.plan.allowed.is_strict => {
                self.record.is_inconclusive = true;
                return Some(unused);
            }
            BodyRole::Test | BodyRole::Part => self.warn(unused),
        }
        None
    }

    fn warn(&mut self, warning: String) {
        if self.record.warnings.contains(&warning) {
            return;
        }
        if !self.record.is_quiet {
            stderr::say(&format!("warning: {}: {warning}", self.plan.name));
        }
        self.record.warnings.push(warning);
    }

    /// The VMs that the test started, and those that the body added to the cluster.
    fn members(&self) -> Vec<Vm> {
        let mut members = self.fleet.vms();
        if let Fleet::Cluster(cluster) = &self.fleet {
            let all = now(Cluster::on(&HostPool::of(cluster.engine()), cluster.name()))
                .map_or_else(|_| Vec::new(), |all| all.vms());
            // The test's own handles are preferred: they have the timings of the start and an open connection.
            let is_new = |vm: &Vm| cluster.vms().iter().all(|known| known.name() != vm.name());
            members.extend(all.into_iter().filter(is_new));
        }
        members
    }

    /// Keeps the VMs running if `FLEETBOX_KEEP` asks for it, and prints how to log in. Returns whether any is
    /// kept.
    #[expect(clippy::print_stderr, reason = "the harness shows this output")]
    fn keep_if_requested(&self) -> bool {
        if !self.plan.keep {
            return false;
        }
        let mut kept = Vec::new();
        for vm in self.members() {
            match self.runtime.block_on(vm.detach()) {
                Ok(()) => kept.push(vm.name().to_owned()),
                Err(e) => eprintln!("failed to keep {}: {}", vm.name(), e.report()),
            }
        }
        for name in &kept {
            eprintln!("{name} was kept: fleetbox ssh {name}");
        }
        if !kept.is_empty() {
            eprintln!("to delete the kept VMs: fleetbox rm -f {}", kept.join(" "));
        }
        !kept.is_empty()
    }
}

/// Writes the failure bundle and returns the path of its page. An error is only printed, since the test has already
/// failed.
#[expect(clippy::print_stderr, clippy::print_stdout, reason = "the harness shows this output")]
pub(super) fn write_bundle(
    runtime: &TestRuntime,
    record: &TestRecord,
    failure: &str,
) -> Option<PathBuf> {
    let page = match runtime.block_on(bundle::write(record, failure)) {
        Ok(directory) => directory.join(bundle::PAGE),
        Err(e) => {
            eprintln!("failed to write the failure bundle: {}", e.report());
            return None;
        }
    };
    if record.is_quiet {
        return Some(page);
    }
    eprintln!("failure page: {}", page.display());
    if env::os(env::NEXTEST).is_some() {
        // JUnit reports contain a test's output, and Jenkins, GitLab and Azure attach files that it names in this form.
        // Not all of them look for it in standard error, so it goes to standard output.
        let project = env::path(env::CI_PROJECT_DIR);
        println!("[[ATTACHMENT|{}]]", attachment_path(&page, project.as_deref()).display());
    }
    Some(page)
}

/// GitLab needs the path relative to the project's directory.
fn attachment_path<'a>(page: &'a Path, project: Option<&Path>) -> &'a Path {
    project.and_then(|project| page.strip_prefix(project).ok()).unwrap_or(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_attached_as_from_the_project() {
        let page = Path::new("/builds/me/target/fleetbox/t/index.html");
        let relative = Path::new("target/fleetbox/t/index.html");
        assert_eq!(attachment_path(page, Some(Path::new("/builds/me"))), relative);
        assert_eq!(attachment_path(page, Some(Path::new("/builds/m"))), page);
        assert_eq!(attachment_path(page, None), page);
    }
}
