//! Owns [`Setup`], and making its snapshot once for all tests of all processes. `api::setup_key` owns when it is made again. It
//! must not run the body of a test.

use std::fmt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use super::conduct::{Driver, RunningTest, StartFailure};
use super::machines::{Fleet, Machines};
use super::outcome::FailureText;
use super::plan::TestPlan;
use super::setup_call::{SetupCall, SetupEnd, SetupReturn};
use super::{Outcome, voice};
use crate::api::container;
use crate::api::setup_key::{SetupIdentity, SetupKey};
use crate::api::snapshot::Snapshot;
use crate::api::vm::Vm;
use crate::api::vm::info::State;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;

/// How long the set-up of tests may take, unless they set a limit.
const SETUP: Duration = Duration::from_mins(30);
/// How often a test begins again if the inputs change while its set-up runs, or if the snapshot goes away before its use.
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
/// let setup = Setup::new("install", "1", install).inputs(["site"]);
/// Test::new("has_the_site").setup(setup).run(async |vm: Vm| {
///     vm.ssh("ls /var/tmp/site").await.unwrap();
/// });
/// ```
///
/// The setup runs again, and prints why, when its version, an input, a fixture, a container, the image or the VMM changes. The new
/// snapshot replaces the old one, and setups that have not been used for a week are removed at the same time.
///
/// Nothing is saved if the function fails, times out, leaves a VM unhealthy or not running, or adds or removes cluster
/// members. In that case, the tests that were waiting for it also fail. Injected faults are not saved.
#[must_use]
pub struct Setup {
    pub(super) name: String,
    pub(super) version: String,
    pub(super) inputs: Vec<PathBuf>,
    pub(super) takes: Option<usize>,
    timeout: Duration,
    function: SetupFunction,
}

impl Setup {
    /// Creates a setup.
    ///
    /// `name` must be unique within the package; the function's path works well. `version` is any string that changes
    /// whenever the function does. The function must take the same VMs as the tests that use it.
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

    /// Describes a set-up of the attribute.
    #[doc(hidden)]
    pub fn called<M: Machines>(
        name: &str,
        version: &str,
        function: impl Fn(M, &SetupCall<'_>) -> SetupEnd + 'static,
    ) -> Self {
        Self {
            name: name.to_owned(),
            version: version.to_owned(),
            inputs: Vec::new(),
            takes: M::VMS,
            timeout: SETUP,
            function: Box::new(move |fleet, call| function(M::take(fleet), call)),
        }
    }

    /// Adds host files and directories whose contents the setup depends on. The test fails if any of them is missing.
    pub fn inputs<I: IntoIterator<Item: Into<PathBuf>>>(mut self, paths: I) -> Self {
        self.inputs.extend(paths.into_iter().map(Into::into));
        self
    }

    /// Fails a test whose function is of none of these crates: the attribute has not seen its source.
    #[doc(hidden)]
    pub fn of_crates(self, crates: [&str; 2]) -> Self {
        let is_own =
            crates.iter().any(|name| self.name.starts_with(&(name.replace('-', "_") + "::")));
        assert!(
            is_own,
            "call the setup {} from a function in this crate, and list its source files in `setup_inputs`",
            self.name
        );
        self
    }

    /// Sets the timeout for the setup function. Default: 30 minutes.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    async fn key(&self, plan: &TestPlan) -> Result<SetupKey> {
        let mut identity = SetupIdentity {
            name: self.name.clone(),
            variant: String::new(),
            version: self.version.clone(),
            inputs: self.inputs.clone(),
        };
        let members = &plan.start.members;
        Box::pin(container::launch::add_to_identity(members, &mut identity)).await?;
        SetupKey::of(&identity, members, &plan.start.engine()?).await
    }

    /// Gives the snapshot to `use_it`. If there is none, it is made first.
    pub(super) fn with_snapshot<T>(
        &self,
        plan: &TestPlan,
        driver: &Driver,
        use_it: impl Fn(Snapshot) -> Result<T>,
    ) -> Result<T, StartFailure> {
        let message = format!("the inputs of the setup {} changed while it was running", self.name);
        let mut error =
            Error::new(ErrorKind::Conflict, message).hint("a setup must not write to its inputs");
        let mut damaged = None;
        for _ in 0..ATTEMPTS_MAX {
            let key = driver.block_on(self.key(plan))?;
            let found = match key.find(damaged.as_ref())? {
                None => self.make_in_turn(&key, damaged.as_ref(), plan, driver)?,
                found => found,
            };
            let Some(snapshot) = found else { continue };
            match use_it(snapshot.clone()) {
                Err(e) if e.kind() == ErrorKind::SnapshotUnusable => {
                    (error, damaged) = (e, Some(snapshot));
                }
                // Another version has replaced it.
                Err(e) if e.kind() == ErrorKind::NotFound => error = e,
                outcome => return Ok(outcome?),
            }
        }
        Err(error.into())
    }

    /// Returns `None` if the key has changed meanwhile.
    fn make_in_turn(
        &self,
        key: &SetupKey,
        damaged: Option<&Snapshot>,
        plan: &TestPlan,
        driver: &Driver,
    ) -> Result<Option<Snapshot>, StartFailure> {
        let (name, came) = (&self.name, SystemTime::now());
        let (status, text) =
            (plan.status.clone(), format!("waiting for another test to finish the setup {name}"));
        let waiting = ProgressSink::new(move |_| status.set(text.clone(), false));
        let _turn = driver.block_on(key.turn(waiting))?;
        let is_current = || driver.block_on(self.key(plan)).map(|now| now.name() == key.name());
        if !is_current()? {
            return Ok(None);
        } else if let Some(snapshot) = key.find(damaged)? {
            return Ok(Some(snapshot));
        }
        if let Some(failure) = key.failure_since(came)? {
            return Err(StartFailure::Setup(failure));
        }
        let why = key.why()?;
        key.discard()?;
        // Other machines run on it, so it can be restored after all.
        if let Some(snapshot) = key.find(None)? {
            return Ok(Some(snapshot));
        }
        voice::say(&format!("{}: running the setup {name} because {why}", plan.name));
        let record = plan.record();
        let fleet = driver.block_on(plan.start.fleet(name))?;
        plan.status.set(format!("running the setup {name}"), true);
        let mut running = RunningTest { driver, plan, fleet: fleet.clone(), record };
        let (_, failure) = running.judged(Some(self.timeout), None, |limit| {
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
            // The set-up's failure is the one to report.
            drop(running.end(Some(&failure)));
            key.note_failure(&failure)?;
            return Err(StartFailure::Setup(failure));
        }
        plan.status.set(format!("saving the setup {name}"), true);
        let saved = is_current()
            .and_then(|is| is.then(|| driver.block_on(fleet.snapshot(&key.name()))).transpose());
        running.end(None)?;
        if let Err(e) = &saved {
            // The disk may be too full for this, too.
            drop(key.note_failure(&e.report()));
        }
        let saved = saved?;
        key.remove_others()?;
        Ok(saved)
    }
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
        f.debug_struct("Setup").field("name", &self.name).finish_non_exhaustive()
    }
}
