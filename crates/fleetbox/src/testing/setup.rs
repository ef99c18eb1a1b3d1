//! Owns [`Setup`], and making its snapshot once for all tests of all processes. `api::setup_cache` owns when it is made again. It
//! must not run the body of a test.

use std::fmt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use serde_json::json;

use super::lifecycle::{StartFailure, TestRuntime};
use super::machines::{Fleet, Machines};
use super::outcome::FailureText;
use super::plan::TestPlan;
use super::running::{BodyRole, RunningTest};
use super::setup_call::{SetupCall, SetupEnd, SetupReturn};
use super::{Outcome, stderr};
use crate::api::inputs::{ProjectView, RecordedInputs, SetupEnvironment, SetupRead, TestSources};
use crate::api::setup_cache::{SetupIdentity, SetupKey, SetupLookup};
use crate::api::snapshot::Snapshot;
use crate::api::vm::Vm;
use crate::api::vm::info::State;
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;
use crate::container;

/// How long the setup of tests may take, unless they set a limit.
const DEFAULT_TIMEOUT: Duration = Duration::from_mins(30);
/// How often a test begins again if the inputs change while its setup runs, or if the snapshot goes away before its use.
const ATTEMPTS_MAX: usize = 3;

type SetupFunction = Box<dyn Fn(Fleet, &SetupCall<'_>) -> SetupEnd>;

/// Preparation that runs once and is shared by many tests.
///
/// The first test that needs a setup runs its function and takes a snapshot of the VMs. Each test then gets its own
/// forks, with services still running and connections between the VMs still open. The `setup = …` option of
/// `#[fleetbox::test]` expands to this type.
///
/// ```no_run
/// use fleetbox::Vm;
/// use fleetbox::testing::{Setup, Test};
///
/// async fn install(vm: Vm) -> fleetbox::Result<()> {
///     vm.copy_to("site", "/var/tmp").await
/// }
///
/// let setup = Setup::new("install", "1", install);
/// Test::new("has_the_site").setup(setup).run(async |vm: Vm| {
///     vm.ssh("ls /var/tmp/site").await.unwrap();
/// });
/// ```
///
/// The setup runs again, and prints why, when its version, a file that it copies, a declared input, a fixture, a
/// container, the image or the VMM changes. `FLEETBOX_RERUN_SETUPS=1` forces that. The new snapshot replaces the old one,
/// and setups that have not been used for a week are removed at the same time.
///
/// fleetbox cannot see what else a Rust function reads. So the environment counts too, and every file of the project
/// that git does not ignore, except for its test functions. [`Setup::inputs_complete`] turns that off.
///
/// Nothing is saved if the function fails, times out, leaves a VM unhealthy or not running, or adds or removes cluster
/// members. In that case, the tests that were waiting for it also fail. Injected faults are not saved.
#[must_use]
pub struct Setup {
    identity: SetupIdentity,
    /// Whether the function is a closure that has captured something.
    has_captures: bool,
    pub(super) takes: Option<usize>,
    timeout: Duration,
    function: SetupFunction,
}

impl Setup {
    /// Creates a setup.
    ///
    /// `name` must be unique within the package; the function's path works well. `version` is any string that changes
    /// whenever the function does. The function must take the same VMs as the tests that use it.
    ///
    /// If it captures anything, pass that to [`Setup::value`]. Otherwise the setup runs once in each test run.
    pub fn new<M, T, F>(name: &str, version: &str, function: impl Fn(M) -> F + 'static) -> Self
    where
        M: Machines,
        T: Outcome,
        F: Future<Output = T> + 'static,
    {
        Self::called(name, version, move |machines, call| {
            SetupReturn::<true>::finish(function(machines), call)
        })
    }

    /// Describes a setup of the attribute.
    #[doc(hidden)]
    pub fn called<M: Machines>(
        name: &str,
        version: &str,
        function: impl Fn(M, &SetupCall<'_>) -> SetupEnd + 'static,
    ) -> Self {
        let mut projects = ProjectView::default();
        projects.tests = TestSources::Rust;
        Self {
            identity: SetupIdentity {
                name: name.to_owned(),
                parts: [("its code".to_owned(), version.to_owned())].into(),
                may_read_unseen: true,
                is_strict: env::is_strict(),
                projects,
                ..SetupIdentity::default()
            },
            has_captures: size_of_val(&function) > 0,
            takes: M::VMS,
            timeout: DEFAULT_TIMEOUT,
            function: Box::new(move |fleet, call| function(M::take(fleet), call)),
        }
    }

    /// Adds host files and directories that the setup reads by itself, including the targets of their links. What it
    /// passes to [`Vm::copy_to`] is tracked automatically. The test fails if any of them is missing.
    pub fn inputs<I: IntoIterator<Item: Into<PathBuf>>>(mut self, paths: I) -> Self {
        self.identity.inputs.extend(paths.into_iter().map(Into::into));
        self
    }

    /// States that the setup reads nothing except what it copies and what is declared. Changes to the rest of the project
    /// or the environment then do not run it again.
    pub fn inputs_complete(mut self, are_complete: bool) -> Self {
        self.identity.may_read_unseen = !are_complete;
        self
    }

    /// Ignores changes to the paths that match these glob patterns. A pattern without a slash, such as `*.log`, matches
    /// a name at any depth. Other patterns start at the working directory. A pattern such as `$AWS_*` matches variables.
    pub fn exclude<I: IntoIterator<Item: Into<String>>>(mut self, patterns: I) -> Self {
        self.identity.exclusions.extend(patterns.into_iter().map(Into::into));
        self
    }

    /// Runs the setup again when one of these environment variables changes.
    pub fn env<I: IntoIterator<Item: AsRef<str>>>(self, names: I) -> Self {
        names.into_iter().fold(self, |setup, name| {
            let name = name.as_ref();
            let value = setup.identity.environment.get(name);
            setup.part(&format!("the variable {name}"), &format!("{value:?}"))
        })
    }

    /// Makes the setup depend on a parameter, by its `Debug` form. Each value has a snapshot of its own, so tests with
    /// different values do not replace each other's snapshots. Can be called more than once.
    pub fn value(mut self, value: impl fmt::Debug) -> Self {
        self.identity.variant += &json!(format!("{value:?}")).to_string();
        self
    }

    /// Ignores the snapshots of earlier test runs, like `FLEETBOX_RERUN_SETUPS=1`. The tests of this run still share one.
    pub fn rerun(mut self, rerun: bool) -> Self {
        self.identity.is_forced = rerun;
        self
    }

    /// Adds a text whose change replaces the snapshot. `name` appears in the reason for the rerun.
    #[doc(hidden)]
    pub fn part(mut self, name: &str, text: &str) -> Self {
        self.identity.parts.insert(name.to_owned(), text.to_owned());
        self
    }

    /// For `fleetbox test --strict`. A snapshot that was saved despite a warning must not satisfy it.
    #[doc(hidden)]
    pub fn strict(mut self) -> Self {
        self.identity.is_strict = true;
        self
    }

    /// For a function that runs a host command, and reports what that reads.
    #[doc(hidden)]
    pub fn external(mut self, tests: TestSources, environment: SetupEnvironment) -> Self {
        self.identity.projects.tests = tests;
        self.identity.environment = environment;
        self
    }

    /// Fails a test whose function is of none of these crates: the attribute has not seen its source.
    #[doc(hidden)]
    pub fn of_crates(self, crates: [&str; 2]) -> Self {
        let is_own = crates
            .iter()
            .any(|name| self.identity.name.starts_with(&(name.replace('-', "_") + "::")));
        assert!(
            is_own,
            "call the setup {} from a function in this crate, and list its source files in `setup_inputs`",
            self.identity.name
        );
        self
    }

    /// Sets the timeout for the setup function. Default: 30 minutes.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    async fn key(&self, plan: &TestPlan) -> Result<SetupKey> {
        let mut identity = self.identity.clone();
        let members = &plan.start.members;
        Box::pin(container::launch::add_to_identity(members, &mut identity)).await?;
        SetupKey::of(&identity, members, &plan.start.engine()?).await
    }

    /// Gives the snapshot to `use_it`. If there is none, it is made first.
    pub(super) fn with_snapshot<T>(
        &self,
        plan: &TestPlan,
        driver: &TestRuntime,
        use_snapshot: impl Fn(Snapshot) -> Result<T>,
    ) -> Result<T, StartFailure> {
        let mut damaged = None;
        let mut attempts_left = ATTEMPTS_MAX;
        loop {
            let key = driver.block_on(self.key(plan))?;
            let attempt = match key.look_up(damaged.as_ref())? {
                SetupLookup::Current(snapshot) => SetupAttempt::Saved(snapshot),
                _ => self.make_under_lock(&key, damaged.as_ref(), plan, driver)?,
            };
            let error = match attempt {
                SetupAttempt::InputChanged { changed } => {
                    let name = &self.identity.name;
                    let message = format!("{changed} changed while the setup {name} was running");
                    stderr::say(&format!("{}: {message}", plan.name));
                    Error::new(ErrorKind::Conflict, message).hint(
                        "if the setup writes that file, exclude it with `setup_exclude` (--setup-exclude)",
                    )
                }
                SetupAttempt::Saved(snapshot) => match use_snapshot(Snapshot::clone(&snapshot)) {
                    Err(e) if e.kind() == ErrorKind::SnapshotUnusable => {
                        damaged = Some(*snapshot);
                        e
                    }
                    // Another version has replaced it.
                    Err(e) if e.kind() == ErrorKind::NotFound => e,
                    outcome => return Ok(outcome?),
                },
            };
            attempts_left -= 1;
            if attempts_left == 0 {
                return Err(error.into());
            }
        }
    }

    fn make_under_lock(
        &self,
        key: &SetupKey,
        damaged: Option<&Snapshot>,
        plan: &TestPlan,
        driver: &TestRuntime,
    ) -> Result<SetupAttempt, StartFailure> {
        let name = &self.identity.name;
        let waiting_since = SystemTime::now();
        let status = plan.status.clone();
        let text = format!("waiting for another test to finish the setup {name}");
        let waiting = ProgressSink::new(move |_| status.set(text.clone(), false));
        let _lock = driver.block_on(key.turn(waiting))?;
        if let Some(changed) = key.changed_part(&driver.block_on(self.key(plan))?) {
            return Ok(SetupAttempt::InputChanged { changed });
        }
        let why = match key.look_up(damaged)? {
            SetupLookup::Current(snapshot) => return Ok(SetupAttempt::Saved(snapshot)),
            SetupLookup::New => "it has no snapshot for these VMs and values yet".to_owned(),
            SetupLookup::Stale(why) => why,
        };
        if let Some(failure) = key.failure_since(waiting_since)? {
            return Err(StartFailure::Setup(failure));
        }
        stderr::say(&format!("{}: running the setup {name} because {why}", plan.name));
        self.make(key, plan, driver)
    }

    fn make(
        &self,
        key: &SetupKey,
        plan: &TestPlan,
        driver: &TestRuntime,
    ) -> Result<SetupAttempt, StartFailure> {
        let name = &self.identity.name;
        let recorder = key.record()?;
        if matches!(self.identity.projects.tests, TestSources::Rust) {
            recorder.add(SetupRead::Unseen(
                "fleetbox cannot see what a Rust function reads".to_owned(),
            ));
            if self.has_captures && self.identity.variant.is_empty() {
                recorder.add(SetupRead::Unknowable(
                    "its closure captures a value, and has no `Setup::value`".to_owned(),
                ));
            }
        }
        let record = plan.record();
        let fleet = driver.block_on(plan.start.fleet(name))?;
        recorder.attach(&fleet.vms()[0]);
        plan.status.set(format!("running the setup {name}"), true);
        let mut running = RunningTest { driver, plan, fleet: fleet.clone(), record };
        let (_, failure) =
            running.run_and_judge(BodyRole::Setup, Some(self.timeout), None, |limit| {
                // The function is called beside the runtime, so that it may block.
                let (before, _context) = (fleet.vms(), driver.handle().enter());
                let ended = (self.function)(fleet.clone(), &SetupCall { driver, limit })?;
                driver.within(limit, async {
                    ended.map_err(FailureText)?;
                    can_be_saved(&before, &fleet.vms()).await
                })
            });
        if let Some(failure) = failure {
            let failure = format!("the setup {name} failed in {}: {failure}", plan.name);
            // The setup's failure is the one to report.
            drop(running.end(Some(&failure)));
            key.note_failure(&failure)?;
            return Err(StartFailure::Setup(failure));
        }
        if !running.record.warnings.is_empty() {
            recorder.add(SetupRead::Strictness);
        }
        plan.status.set(format!("saving the setup {name}"), true);
        let saved = recorder
            .finish()
            .and_then(|inputs| driver.block_on(self.save(key, inputs, &fleet, plan)));
        running.end(None)?;
        if let Err(e) = &saved {
            // The disk may be too full for this, too.
            drop(key.note_failure(&e.report()));
        }
        if let Ok(SetupAttempt::Saved(snapshot)) = &saved {
            key.remove_others(snapshot)?;
        }
        Ok(saved?)
    }

    async fn save(
        &self,
        key: &SetupKey,
        inputs: RecordedInputs,
        fleet: &Fleet,
        plan: &TestPlan,
    ) -> Result<SetupAttempt> {
        let changed_part = key.changed_part(&Box::pin(self.key(plan)).await?);
        if let Some(changed) = inputs.changed_declared.clone().or(changed_part) {
            return Ok(SetupAttempt::InputChanged { changed });
        }
        // A setup may write to files that it has not declared, so this one test may still use its result.
        if let Some(why) = inputs.unsettled() {
            let message = format!("the setup {} cannot be cached: {why}", self.identity.name);
            if self.identity.is_strict {
                return Err(Error::new(ErrorKind::Conflict, message));
            }
            stderr::say(&format!("warning: {message}"));
        }
        if let Some(notice) = &inputs.notice {
            stderr::say(&format!(
                "note: the setup {} {notice}; to avoid that, declare its inputs and set `setup_inputs_complete` \
                 (--setup-inputs-complete)",
                self.identity.name.lines().next().unwrap_or_default()
            ));
        }
        let save = |name: String| async move { fleet.snapshot(&name).await };
        Ok(SetupAttempt::Saved(Box::new(Box::pin(key.store(inputs, save)).await?)))
    }
}

enum SetupAttempt {
    Saved(Box<Snapshot>),
    /// Something that the setup is declared to depend on changed meanwhile.
    InputChanged {
        changed: String,
    },
}

async fn can_be_saved(before: &[Vm], now: &[Vm]) -> Result<(), FailureText> {
    if before.iter().map(Vm::name).ne(now.iter().map(Vm::name)) {
        return Err(FailureText("it added or removed cluster members".to_owned()));
    }
    for vm in now {
        match vm.state().await.map_err(|e| FailureText(e.report()))? {
            State::Running => {}
            state => return Err(FailureText(format!("it left {} {state}", vm.label()))),
        }
    }
    Ok(())
}

impl fmt::Debug for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Setup").field("name", &self.identity.name).finish_non_exhaustive()
    }
}
