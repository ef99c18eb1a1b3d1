//! Owns running a test: it starts the machines, limits the time, decides whether the test failed, and destroys the
//! machines. `bundle` writes the report of a failure. This module must not know how a test is described.

use std::any::Any;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::time::Duration;

use regex_lite::Regex;
use tokio::runtime::{Handle, Runtime};
use tokio::task::JoinSet;

use super::end::{TimeoutWatch, destroy};
use super::machines::{CLUSTER_VMS, Fleet, Machines};
use super::name::vm_name;
use super::skipped::skip;
use super::{Outcome, Required, Requirement, Test, notes};
use crate::bundle::{self, TestRecord};
use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind, Result};
use crate::health::{Finding, HealthMark};
use crate::vm::Vm;
use crate::vm::builder::VmBuilder;
use crate::{env, waits};

/// The runtime that drives a test's machines.
pub(super) enum Driver {
    /// A runtime on the test's own thread, which makes progress only while the thread waits for it.
    Own(Runtime),
    /// The runtime behind blocking calls, which has a thread of its own.
    Shared(&'static Handle),
}

impl Driver {
    pub(super) fn block_on<F: Future>(&self, future: F) -> F::Output {
        match self {
            Self::Own(runtime) => runtime.block_on(future),
            Self::Shared(handle) => handle.block_on(future),
        }
    }
}

/// Starts the machines and runs the test. Skips it if this host lacks a feature or cannot boot machines. The body returns
/// nothing if it exceeded the timeout.
pub(super) fn begin<M: Machines, T: Outcome>(
    test: Test,
    driver: Driver,
    body: impl FnOnce(&Driver, Option<Duration>, M) -> Option<T>,
) -> T {
    let name = test.name.clone();
    let plan = TestPlan::of(test, M::VMS).unwrap_or_else(|e| panic!("{name}: {}", e.report()));
    if let Some(why) = plan.lacking() {
        return skip(&name, &why);
    }
    let mut record = TestRecord::new(&name);
    let TestPlan { start, required, timeout, panics, allowed, keep, .. } = plan;
    let fleet = match driver.block_on(start.fleet()) {
        Ok(fleet) => fleet,
        Err(error) if host_cannot(&error) && !required.machines() => {
            return skip(&name, &format!("this host cannot boot a VM: {}", error.report()));
        }
        Err(error) => {
            let failure = format!("failed to start the test's machines: {}", error.report());
            record.boot = Some(error);
            leave_bundle(&driver, &record, &failure);
            panic!("{failure}");
        }
    };
    RunningTest { driver, fleet, record, panics, allowed, keep }.through(timeout, body)
}

/// A validated test, before any work is done.
struct TestPlan {
    start: TestStart,
    requires: Vec<Requirement>,
    required: Required,
    timeout: Option<Duration>,
    panics: Option<String>,
    allowed: Vec<Regex>,
    keep: bool,
}

impl TestPlan {
    fn of(test: Test, takes: Option<usize>) -> Result<Self> {
        let allowed = test.allowed.iter().map(|it| allowed_pattern(it)).collect::<Result<_>>()?;
        let timeout = match test.timeout {
            Some(timeout) => Some(timeout),
            None => env::duration(env::TEST_TIMEOUT)?,
        };
        if let (Some(takes), Some(vms)) = (takes, test.vms)
            && takes != vms
        {
            let message = format!("the test takes {takes} machines, but `vms` is {vms}");
            return Err(Error::new(ErrorKind::InvalidSpec, message)
                .hint("`vms` is for tests that take a Cluster"));
        }
        let vms = takes.or(test.vms).unwrap_or(CLUSTER_VMS);
        let cluster_size = (takes != Some(1)).then_some(vms);
        if let Some((place, _)) =
            test.own.iter().find(|(place, _)| *place >= cluster_size.unwrap_or(0))
        {
            let message = format!("the test has no machine {place} among several");
            return Err(Error::refused(
                message,
                "count from 0; give a single machine its options by `vm`",
            ));
        }
        let (required, keep) = (Required::from_env()?, env::keep_failed()?);
        let name = vm_name(&test.name)?;
        let builder = Vm::builder(&name).ephemeral(true).warm(true);
        let builder = builder.on_progress(notes::of(&test.name));
        let nested = test.requires.contains(&Requirement::Nested);
        let builder = if nested { builder.nested_virt(true) } else { builder };
        let builder = test.options.into_iter().fold(builder, |builder, option| option(builder));
        let start = TestStart { name, builder, own: test.own, aliases: test.names, cluster_size };
        let (requires, panics) = (test.requires, test.panics);
        Ok(Self { start, requires, required, timeout, panics, allowed, keep })
    }

    /// Why this host cannot run the test, as far as that is known before the start.
    ///
    /// # Panics
    /// If `FLEETBOX_REQUIRE` names what is missing.
    fn lacking(&self) -> Option<String> {
        for requirement in &self.requires {
            let Some(why) = requirement.lacking() else { continue };
            let required = self.required.requirements.contains(requirement);
            assert!(!required, "{requirement} is required: {why}");
            return Some(why);
        }
        // The start reports what is wrong with the request itself.
        let request = self.start.builder.clone().request().ok()?;
        let error = request.check_needs().err().filter(host_cannot)?;
        assert!(!self.required.names_one_of(&request.spec.needed()), "{}", error.report());
        Some(error.report())
    }
}

fn allowed_pattern(pattern: &str) -> Result<Regex> {
    Regex::new(pattern).map_err(|e| {
        let message = format!("cannot use allow_health = \"{}\"", pattern.escape_debug());
        Error::new(ErrorKind::InvalidSpec, message).source(e).hint("it is a regular expression")
    })
}

/// Whether this host cannot run the test. That is also so if the image is missing and `FLEETBOX_OFFLINE` forbids
/// fetching it.
fn host_cannot(error: &Error) -> bool {
    use ErrorKind as K;
    matches!(error.kind(), K::HostUnsupported | K::BackendUnavailable | K::Offline)
}

/// The machines to start.
struct TestStart {
    name: String,
    /// The VM, or the options of every member.
    builder: VmBuilder,
    own: Vec<super::OwnOptions>,
    aliases: Vec<String>,
    /// The number of members; `None` for one VM alone.
    cluster_size: Option<usize>,
}

impl TestStart {
    async fn fleet(self) -> Result<Fleet> {
        let Self { name, builder, own, aliases, cluster_size } = self;
        let Some(size) = cluster_size else { return builder.start().await.map(Fleet::Vm) };
        let mut cluster = Cluster::builder(&name).size(size).every(|_| builder);
        for (place, alias) in aliases.into_iter().enumerate().take(size) {
            let member = format!("{name}-{}", place + 1);
            cluster = cluster.member(member, move |vm| vm.alias(&alias));
        }
        for (place, options) in own {
            cluster = cluster.member(format!("{name}-{}", place + 1), options);
        }
        cluster.start().await.map(Fleet::Cluster)
    }
}

/// A test with running machines.
struct RunningTest {
    driver: Driver,
    fleet: Fleet,
    record: TestRecord,
    /// The message of the panic that the test expects.
    panics: Option<String>,
    allowed: Vec<Regex>,
    keep: bool,
}

/// How a body ended.
enum BodyEnd<T> {
    Returned(T),
    Panicked(Box<dyn Any + Send>),
    /// It took too long, could not begin, or did not panic as expected.
    Failed(String),
}

impl<T: Outcome> BodyEnd<T> {
    /// The end of a body that must panic with a message that contains `expected`.
    fn of_panic(self, expected: &str) -> Self {
        let BodyEnd::Panicked(panic) = self else {
            let why = "the test did not panic as expected".to_owned();
            return if let BodyEnd::Returned(_) = self { BodyEnd::Failed(why) } else { self };
        };
        let said = words(panic.as_ref());
        if said.contains(expected) {
            return BodyEnd::Returned(T::skipped());
        }
        BodyEnd::Failed(format!("the test panicked without the expected \"{expected}\": {said}"))
    }
}

impl RunningTest {
    fn through<M: Machines, T: Outcome>(
        mut self,
        timeout: Option<Duration>,
        body: impl FnOnce(&Driver, Option<Duration>, M) -> Option<T>,
    ) -> T {
        for vm in self.fleet.vms() {
            vm.session().write_down(&self.record.transcript);
        }
        let marks = self.driver.block_on(mark(self.fleet.vms()));
        let (ending, marks) = match marks {
            Ok(marks) => (self.body(timeout, body), marks),
            Err(e) => {
                let text = format!("failed to inspect the test's machines: {}", e.report());
                (BodyEnd::Failed(text), Vec::new())
            }
        };
        let ending = match &self.panics {
            Some(expected) => ending.of_panic(expected),
            None => ending,
        };
        let examined = self.driver.block_on(examine(marks));
        let failure = self.judge(&ending, examined);
        let kept = match &failure {
            Some(failure) => {
                self.record.members = self.members();
                leave_bundle(&self.driver, &self.record, failure);
                self.keep()
            }
            None => false,
        };
        let destroyed = if kept { Ok(()) } else { self.destroy() };
        match (ending, failure) {
            (BodyEnd::Panicked(panic), _) => resume_unwind(panic),
            // The test returns its own error, which the harness prints.
            (BodyEnd::Returned(outcome), Some(_)) if outcome.failure().is_some() => outcome,
            (_, Some(failure)) => panic!("{failure}"),
            (BodyEnd::Returned(outcome), None) => {
                destroyed.unwrap_or_else(|e| panic!("failed to destroy the test's machines: {e}"));
                outcome
            }
            (BodyEnd::Failed(why), None) => unreachable!("it is a failure: {why}"),
        }
    }

    fn body<M: Machines, T>(
        &self,
        timeout: Option<Duration>,
        body: impl FnOnce(&Driver, Option<Duration>, M) -> Option<T>,
    ) -> BodyEnd<T> {
        let machines = M::take(self.fleet.clone());
        let _watch = timeout.map(|timeout| TimeoutWatch::over(self.fleet.clone(), timeout));
        match catch_unwind(AssertUnwindSafe(|| body(&self.driver, timeout, machines))) {
            Ok(Some(outcome)) => BodyEnd::Returned(outcome),
            Ok(None) => {
                let limit = humantime::format_duration(timeout.unwrap_or_default());
                BodyEnd::Failed(format!("the test did not end within {limit}"))
            }
            Err(panic) => BodyEnd::Panicked(panic),
        }
    }

    /// Why the test failed, if it did.
    fn judge<T: Outcome>(
        &mut self,
        ending: &BodyEnd<T>,
        examined: Result<Vec<Finding>>,
    ) -> Option<String> {
        let of_body = match ending {
            BodyEnd::Returned(outcome) => outcome.failure(),
            BodyEnd::Panicked(panic) => Some(words(panic.as_ref())),
            BodyEnd::Failed(why) => Some(why.clone()),
        };
        let findings = match examined {
            Ok(findings) => findings,
            Err(e) => {
                let unread = format!("failed to check the machines' health: {}", e.report());
                return of_body.or(Some(unread));
            }
        };
        let is_allowed = |line: &String| self.allowed.iter().any(|allowed| allowed.is_match(line));
        let lines = findings.iter().map(ToString::to_string);
        let ill: Vec<String> = lines.filter(|line| !is_allowed(line)).collect();
        self.record.findings = findings;
        let problems = || {
            let hint = "if the test expects them, allow them: allow_health = \"…\"";
            format!("the machines have problems:\n  {}\nhint: {hint}", ill.join("\n  "))
        };
        of_body.or_else(|| (!ill.is_empty()).then(problems))
    }

    /// The machines that the test started, and those that the body added to the cluster.
    fn members(&self) -> Vec<Vm> {
        let mut members = self.fleet.vms();
        if let Fleet::Cluster(cluster) = &self.fleet {
            let all = Cluster::find(cluster.name()).map_or_else(|_| Vec::new(), |all| all.vms());
            // The test's own handles are preferred: they have the timings of the start and an open connection.
            let is_new = |vm: &Vm| cluster.vms().iter().all(|known| known.name() != vm.name());
            members.extend(all.into_iter().filter(is_new));
        }
        members
    }

    /// Keeps the machines running if `FLEETBOX_KEEP` asks for it, and prints how to log in. Returns whether any is
    /// kept.
    #[expect(clippy::print_stderr, reason = "a failed test has no other voice")]
    fn keep(&self) -> bool {
        if !self.keep {
            return false;
        }
        let mut kept = Vec::new();
        for vm in self.members() {
            match self.driver.block_on(vm.detach()) {
                Ok(()) => kept.push(vm.name().to_owned()),
                Err(e) => eprintln!("failed to keep {}: {}", vm.name(), e.report()),
            }
        }
        for name in &kept {
            eprintln!("{name} is kept: fleetbox ssh {name}");
        }
        if !kept.is_empty() {
            eprintln!("to delete the kept machines: fleetbox rm -f {}", kept.join(" "));
        }
        !kept.is_empty()
    }

    fn destroy(&self) -> Result<(), String> {
        self.driver.block_on(async {
            let destroy = destroy(self.members());
            match tokio::time::timeout(waits::TEST_DESTROY, destroy).await {
                Ok(destroyed) => destroyed.map_err(|e| e.report()),
                Err(_) => Err(format!("they still exist after {:?}", waits::TEST_DESTROY)),
            }
        })
    }
}

/// The current ends of the machines' consoles and journals.
async fn mark(vms: Vec<Vm>) -> Result<Vec<(Vm, HealthMark)>> {
    let marks =
        vms.into_iter().map(|vm| async move { vm.health_mark().await.map(|mark| (vm, mark)) });
    marks.collect::<JoinSet<_>>().join_all().await.into_iter().collect()
}

/// The findings about the machines since those marks.
async fn examine(marks: Vec<(Vm, HealthMark)>) -> Result<Vec<Finding>> {
    let looks = marks.into_iter().map(|(vm, mark)| async move { vm.health(&mark).await });
    let found: Result<Vec<_>> =
        looks.collect::<JoinSet<_>>().join_all().await.into_iter().collect();
    Ok(found?.into_iter().flatten().collect())
}

/// The message of a panic.
fn words(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "the test panicked".to_owned())
}

#[expect(clippy::print_stderr, clippy::print_stdout, reason = "a failed test has no other voice")]
fn leave_bundle(driver: &Driver, record: &TestRecord, failure: &str) {
    match driver.block_on(bundle::write(record, failure)) {
        Ok(path) => {
            eprintln!("report of the failure: {}", path.join(bundle::PAGE).display());
            if env::os(env::NEXTEST).is_some() {
                // JUnit reports contain a test's output, and Jenkins, GitLab and Azure attach files that it names in
                // this form. Not all of them look for it in standard error, so it goes to standard output.
                println!(
                    "[[ATTACHMENT|{}]]",
                    attached(&path.join(bundle::PAGE), env::path(env::CI_PROJECT_DIR).as_deref())
                        .display()
                );
            }
        }
        Err(e) => eprintln!("failed to write the report of the failure: {}", e.report()),
    }
}

/// GitLab needs the path relative to the project's directory.
fn attached<'a>(page: &'a Path, project: Option<&Path>) -> &'a Path {
    project.and_then(|project| page.strip_prefix(project).ok()).unwrap_or(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_attached_as_from_the_project() {
        let page = Path::new("/builds/me/target/fleetbox/t/index.html");
        let relative = Path::new("target/fleetbox/t/index.html");
        assert_eq!(attached(page, Some(Path::new("/builds/me"))), relative);
        assert_eq!(attached(page, Some(Path::new("/builds/m"))), page);
        assert_eq!(attached(page, None), page);
    }

    #[test]
    fn counts_and_patterns_that_cannot_be_are_refused_before_any_work() {
        let refused = |test: Test, takes| {
            let error = TestPlan::of(test, takes).err().expect("it is refused");
            assert_eq!(error.kind(), ErrorKind::InvalidSpec);
            assert!(error.hint_text().is_some());
        };
        refused(Test::new("x").vms(2), Some(1));
        refused(Test::new("x").vms(2), Some(3));
        refused(Test::new("x").allow_health("("), Some(1));
        let size = |test: Test, takes| TestPlan::of(test, takes).unwrap().start.cluster_size;
        assert_eq!(size(Test::new("x"), None), Some(CLUSTER_VMS));
        assert_eq!(size(Test::new("x").vms(5), None), Some(5));
        assert_eq!(size(Test::new("x").vms(1), None), Some(1));
        assert_eq!(size(Test::new("x").vms(1), Some(1)), None);
    }
}
