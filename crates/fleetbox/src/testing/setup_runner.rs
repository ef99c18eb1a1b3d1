//! Finds the snapshot of a [`Setup`], or runs the setup and saves one.
//!
//! Many tests in many processes may need the same setup at once. One of them runs it under a lock, and the others wait
//! and then share its snapshot or its failure. `api::setup_cache` decides whether a snapshot is still current.
//!
//! A setup is a function that prepares VMs once. Each test then runs on *forks*, which are copies restored from its
//! snapshot. The snapshot's *manifest* lists the inputs that the setup read, such as files and variables.

use std::time::{Duration, SystemTime};

use super::machines::Fleet;
use super::outcome::FailureText;
use super::plan::TestPlan;
use super::running::{BodyRole, RunningTest};
use super::runtime::TestRuntime;
use super::setup::Setup;
use super::setup_call::SetupCall;
use super::stderr;
use crate::api::inputs::{RecordedInputs, SetupRead, TestSources};
use crate::api::setup_cache::{SetupKey, SetupLookup};
use crate::api::snapshot::Snapshot;
use crate::api::vm::Vm;
use crate::api::vm::info::State;
use crate::base::erased::join::{join_all, try_join_all};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;
use crate::container;
use crate::model::agent::Via;
use crate::ssh::channel::answer_within;

/// The maximum number of attempts if inputs change while the setup runs, or if its snapshot is damaged or gone.
const ATTEMPTS_MAX: usize = 3;
/// A setup may have suspended a device, on which `sync` waits for ever.
const FLUSH_TIMEOUT: Duration = Duration::from_mins(1);

/// Why a test's body cannot run.
pub(super) enum StartFailure {
    /// The setup failed, and has written its own failure bundle.
    Setup(String),
    /// The VMs could not be prepared or started.
    Vms(Error),
}

impl From<Error> for StartFailure {
    fn from(error: Error) -> Self {
        Self::Vms(error)
    }
}

impl Setup {
    /// Computes the cache key from the current state of the setup, its containers and the VM options.
    async fn key(&self, plan: &TestPlan) -> Result<SetupKey> {
        let mut identity = self.identity.clone();
        let members = &plan.start.members;
        Box::pin(container::launch::add_to_identity(members, &mut identity)).await?;
        SetupKey::of(&identity, members, &plan.start.engine()?).await
    }

    /// Calls `use_snapshot` with the setup's snapshot, which is made first if there is no current one.
    pub(super) fn with_snapshot<T>(
        &self,
        plan: &TestPlan,
        runtime: &TestRuntime,
        use_snapshot: impl Fn(Snapshot) -> Result<T>,
    ) -> Result<T, StartFailure> {
        let mut damaged = None;
        let mut attempts_left = ATTEMPTS_MAX;
        loop {
            let key = runtime.block_on(self.key(plan))?;
            // A cache hit takes no lock, so the snapshot can still disappear before it is forked.
            let attempt = match key.look_up(damaged.as_ref())? {
                SetupLookup::Current(snapshot) => SetupAttempt::Saved(snapshot),
                _ => self.make_under_lock(&key, damaged.as_ref(), plan, runtime)?,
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
                        // Its manifest still matches, so the next lookup has to be told to reject it.
                        damaged = Some(*snapshot);
                        e
                    }
                    // Another version of the setup has replaced the snapshot since the lookup.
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

    /// Takes the setup's lock, and runs the setup unless another test did so during the wait.
    fn make_under_lock(
        &self,
        key: &SetupKey,
        damaged: Option<&Snapshot>,
        plan: &TestPlan,
        runtime: &TestRuntime,
    ) -> Result<SetupAttempt, StartFailure> {
        let name = &self.identity.name;
        let waiting_since = SystemTime::now();
        let status = plan.status.clone();
        let text = format!("waiting for another test to finish the setup {name}");
        let waiting = ProgressSink::new(move |_| status.set(text.clone(), false));
        let _lock = runtime.block_on(key.turn(waiting))?;
        // The wait can last as long as a whole setup, so both the key and the lookup may be out of date.
        if let Some(changed) = key.changed_part(&runtime.block_on(self.key(plan))?) {
            return Ok(SetupAttempt::InputChanged { changed });
        }
        let why = match key.look_up(damaged)? {
            SetupLookup::Current(snapshot) => return Ok(SetupAttempt::Saved(snapshot)),
            SetupLookup::New => "it has no snapshot for these VMs and values yet".to_owned(),
            SetupLookup::Stale(why) => why,
        };
        // Tests that waited for a failing setup share its failure instead of each repeating it. An older failure does
        // not count, so a later test tries again.
        if let Some(failure) = key.failure_since(waiting_since)? {
            return Err(StartFailure::Setup(failure));
        }
        stderr::say(&format!("{}: running the setup {name} because {why}", plan.name));
        self.make(key, plan, runtime)
    }

    /// Runs the setup function on new VMs, records what it reads, and saves the VMs. The caller holds the lock.
    fn make(
        &self,
        key: &SetupKey,
        plan: &TestPlan,
        runtime: &TestRuntime,
    ) -> Result<SetupAttempt, StartFailure> {
        let name = &self.identity.name;
        let recorder = key.record()?;
        // `Unseen` makes the whole project an input, unless the user has declared the inputs complete. `Unknowable`
        // stands for an input that cannot be compared, so a later test run does not reuse the snapshot. `variant`
        // contains the values passed to `Setup::value`.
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
        let fleet = runtime.block_on(plan.start.fleet(name))?;
        // Attaching the recorder to one VM covers its whole cluster.
        recorder.attach(&fleet.vms()[0]);
        // `true` marks the work as slow, so that the status is shown at once.
        plan.status.set(format!("running the setup {name}"), true);
        let mut running = RunningTest { runtime, plan, fleet: fleet.clone(), record };
        let (_, failure) =
            running.run_and_judge(BodyRole::Setup, Some(self.timeout), None, |limit| {
                let before = fleet.vms();
                // The function runs in the runtime's context but outside `block_on`, so that it may block.
                let _context = runtime.handle().enter();
                let ended = (self.function)(fleet.clone(), &SetupCall { runtime, limit })?;
                runtime.within(limit, async {
                    ended.map_err(FailureText)?;
                    can_be_saved(&before, &fleet.vms()).await
                })
            });
        // This comes after the health check, because the login is not the setup's doing, and can cause problems of its
        // own. For example, `user@.service` fails to start for a user whose password has expired.
        let failure = failure.or_else(|| runtime.block_on(check_new_logins(&fleet.vms())).err());
        if let Some(failure) = failure {
            let failure = format!("the setup {name} failed in {}: {failure}", plan.name);
            // A cleanup error must not hide the setup's failure.
            drop(running.end(Some(&failure)));
            key.note_failure(&failure)?;
            return Err(StartFailure::Setup(failure));
        }
        if !running.record.warnings.is_empty() {
            // Strict mode might have failed this setup, so a strict test must not reuse the snapshot.
            recorder.add(SetupRead::Strictness);
        }
        plan.status.set(format!("saving the setup {name}"), true);
        let saved = recorder
            .finish()
            .and_then(|inputs| runtime.block_on(self.save(key, inputs, &fleet, plan)));
        running.end(None)?;
        if let Err(e) = &saved {
            // Tell the waiting tests, if possible: the disk may be too full for the note as well.
            drop(key.note_failure(&e.report()));
        }
        if let Ok(SetupAttempt::Saved(snapshot)) = &saved {
            key.remove_others(snapshot)?;
        }
        Ok(saved?)
    }

    /// Stores the snapshot, unless a declared input changed while the setup ran. The VMs might then contain either
    /// version of something that the test is known to depend on, so the caller runs the setup again.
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
        // An undeclared input changed while the setup ran, perhaps because the setup wrote it, in which case another
        // attempt would change it again. The snapshot cannot be reused then, but this test may still run on it, unless
        // it is strict.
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

/// Checks that the setup left the same VMs running that the tests expect to fork, and prepares them for the snapshot.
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
    // A failed flush only matters to a test that cuts the power, so it prints a note instead of failing the setup.
    join_all(now.iter().map(flush_writes)).await;
    Ok(())
}

/// Each fork would otherwise inherit the setup's unwritten data, and lose it if its test cuts the power early.
async fn flush_writes(vm: &Vm) {
    // The fake backend runs a guest's commands on the host, where `sync` would flush the host's disks.
    if !vm.has_capability(|can| can.guest) {
        return;
    }
    let mut sync = vm.command("sync");
    if let Err(e) = answer_within(FLUSH_TIMEOUT, sync.prefer_agent().for_fleetbox().run()).await {
        stderr::say(&format!(
            "note: a power cut may lose the setup's last writes in {}: {}",
            vm.label(),
            e.line()
        ));
    }
}

async fn check_new_logins(vms: &[Vm]) -> Result<(), String> {
    try_join_all(vms.iter().map(check_new_login)).await.map(drop)
}

/// The setup's own connection may have outlived a change that refuses new logins, but each fork needs a new one. That
/// fails the setup, unless its tests use the guest agent, which runs commands without SSH.
async fn check_new_login(vm: &Vm) -> Result<(), String> {
    let needs_login = vm.session().via() == Via::Ssh;
    let Err(error) = vm.try_new_login().await else { return Ok(()) };
    let problem = format!("{} refuses new SSH logins", vm.label());
    // An account that accepts the login but no command, as after its password has expired, can still be forked.
    if needs_login && error.kind() != ErrorKind::CommandFailed {
        return Err(format!("{problem}, so no test could use it: {}", error.report()));
    }
    let cause =
        error.detail_text().map_or_else(|| error.line(), |detail| detail.replace('\n', " "));
    stderr::say(&format!("note: after the setup, {problem}: {cause}"));
    Ok(())
}
