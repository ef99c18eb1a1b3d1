//! Owns [`CrashReplay`]: the way back to the state of a stored finding.

use std::sync::atomic::AtomicU32;
use std::time::Instant;

use super::explain::explain;
use super::fault_run::FaultRunner;
use super::forks::{self, CheckFailure, CheckInput, ForkPool, HealthTiming};
use super::groups::{FindingKey, SearchMode};
use super::record::WorkloadRun;
use super::restart::Restarts;
use super::saved::SavedSetup;
use super::search::ConfirmedFailure;
use super::settings::CheckSettings;
use super::{CrashCheck, CrashReport, CrashWorkload, shell};
use crate::api::health::check::AllowedHealth;
use crate::api::snapshot::Snapshot;
use crate::api::vm::Vm;
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::untrusted::console::harmless;
use crate::engine::HostPool;
use crate::model::crash::FaultRecord;
use crate::model::crash::FindingRecord;
use crate::model::spec::Name;
use crate::sys::random;
use crate::testing::trial::ProgressReporter;

/// Reopens a finding saved by a [`CrashTest`](super::CrashTest), so that you can inspect it or check it again.
///
/// A finding is stored as a [`Snapshot`] with the same name. The state directory keeps the ten most recently used
/// findings. All findings of one test share a snapshot, and the later ones have names such as `crash-1a2b3c4dx.2`.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// use fleetbox::testing::CrashReplay;
///
/// let replay = CrashReplay::find("crash-1a2b3c4dx").await?;
/// let (vm, mounted) = replay.open().await?;
/// mounted?;
/// println!("{}", vm.ssh("ls -l /data").await?);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct CrashReplay {
    saved: SavedSetup,
    finding: FindingRecord,
    run: WorkloadRun,
    /// Differs from the snapshot's name for all but the first finding of a test.
    name: String,
}

impl CrashReplay {
    /// Looks up a finding by [name](super::CrashFinding::name).
    ///
    /// # Errors
    /// Same as [`Snapshot::find`].
    pub async fn find(name: &str) -> Result<Self> {
        Self::find_on(&HostPool::from_env()?, name).await
    }

    pub(super) async fn find_on(hosts: &HostPool, name: &str) -> Result<Self> {
        let (snapshot_name, number) = name.split_once('.').unwrap_or((name, "1"));
        let snapshot = Snapshot::on(hosts, snapshot_name).await?;
        let snapshot_name = Name::new(snapshot_name)?;
        let mut first = snapshot.engine.finding(snapshot_name.clone()).await?;
        let others = std::mem::take(&mut first.others);
        let count = others.len() + 1;
        let index = number.parse::<usize>().ok().and_then(|number| number.checked_sub(1));
        let finding = index
            .and_then(|index| std::iter::once(first).chain(others).nth(index))
            .ok_or_else(|| {
                Error::new(
                    ErrorKind::NotFound,
                    format!("there is no finding {}", name.escape_debug()),
                )
                .hint(format!("use the name that the crash test printed; it had {count}"))
            })?;
        let id = finding.recording_id();
        let saved = SavedSetup {
            name: snapshot_name,
            snapshot,
            // The test may have been strict, and a replay must not pass on what it failed for.
            allowed_health: AllowedHealth::new(&finding.allowed)?.strict_if(true),
            settings: CheckSettings::from_finding(finding.clone()),
            has_waiting_agent: false,
            // Several replays may run at once, and none may overwrite a recording of the test.
            next_recording: AtomicU32::new(u32::from_le_bytes(random::bytes()?) | 1 << 31),
        };
        let run = WorkloadRun::from_events(id, saved.read_events(id).await?);
        Ok(Self { saved, finding, run, name: name.to_owned() })
    }

    /// Returns the marks recorded before the crash.
    #[must_use]
    pub fn marks(&self) -> Vec<String> {
        self.finding.state.marks(&self.run.events)
    }

    /// Returns the guest path where the crash state is mounted.
    #[must_use]
    pub fn mount_point(&self) -> &str {
        self.saved.settings.mount_point()
    }

    /// Starts an ephemeral fork with the crash state at its [mount point](CrashReplay::mount_point). Returns the fork
    /// and the result of mounting the state.
    ///
    /// # Errors
    /// Same as [`VmBuilder::start`](crate::VmBuilder::start). For example, this fails if the image has changed.
    pub async fn open(&self) -> Result<(Vm, Result<()>)> {
        let settings = &self.saved.settings;
        let vm = Box::pin(self.saved.fork_builder()?.start()).await?;
        let mut agent = self.saved.start_agent(&vm).await?;
        let restarts = Restarts::new(settings);
        // Whoever looks at the state may well read the journal.
        restarts.note_log_read();
        restarts.begin(&vm, &mut agent).await?;
        self.saved.load_state(&vm, self.run.id, &self.finding.state).await?;
        let mounted =
            forks::mount(&self.saved, &mut agent, &self.marks(), settings.check_timeout).await;
        if mounted.is_ok() {
            agent.close().await;
        }
        Ok((vm, mounted))
    }

    /// Checks the state with a shell command. If `check` is `None`, the original test's check command is used.
    ///
    /// # Errors
    /// Returns [`ErrorKind::InvalidSpec`] if `check` is `None` and the original check
    /// was not a shell command. Also fails in the same cases as [`CrashReplay::open`].
    pub async fn run_shell(&self, check: Option<&str>) -> Result<CrashReport> {
        let Some(line) = check.or(self.saved.settings.check_command.as_deref()) else {
            let name = &self.name;
            let hint =
                format!("run that test with {}={name}, or specify a check command", env::REPLAY);
            return Err(Error::refused(
                format!("the check for {name} is Rust code in a test, not a shell command"),
                hint,
            ));
        };
        let workload_command =
            self.finding.fault.as_ref().and_then(|fault| fault.workload.as_deref());
        let workload: CrashWorkload<'_> = &|_, marks| {
            Box::pin(async move { marks.shell(workload_command.unwrap_or_default()).await })
        };
        self.check(workload_command.map(|_| workload), &|vm, marks| {
            Box::pin(async move { shell::check(&vm, self.mount_point(), line, &marks).await })
        })
        .await
    }

    pub(super) async fn check(
        &self,
        workload: Option<CrashWorkload<'_>>,
        check: CrashCheck<'_>,
    ) -> Result<CrashReport> {
        let began = Instant::now();
        let silent = ProgressReporter::new(|_| ());
        let pool = ForkPool::new(&self.saved, check, &silent);
        let input = CheckInput::new(&self.run, self.finding.state.clone());
        let fault = self.finding.fault.as_ref();
        let failure = match fault.filter(|fault| fault.injected.page_cache_kept) {
            Some(fault) => Box::pin(self.run_with_fault(&pool, workload, fault)).await?,
            None => {
                Box::pin(pool.check(Box::pin(pool.fresh_fork()).await?, &input, HealthTiming::Now))
                    .await?
            }
        };
        let mut report = CrashReport {
            states: 1,
            checked: 1,
            checking: began.elapsed(),
            ..CrashReport::for_run(&self.run)
        };
        if let Some(failure) = failure {
            let key = FindingKey::new(SearchMode::PowerCut, &failure, None);
            let found = ConfirmedFailure { run: &self.run, state: input.state, failure, key };
            let injected = fault.map(|fault| fault.injected);
            let mut finding =
                Box::pin(explain(&pool, &found, self.name.clone(), injected)).await?.finding;
            // Their evidence was only there while the workload ran.
            finding.causes =
                self.finding.causes.iter().map(|cause| harmless(cause.as_bytes())).collect();
            report.add_finding(finding);
        }
        pool.destroy_idle().await;
        Ok(report)
    }

    /// A page cache cannot be stored, so the workload has to run again.
    async fn run_with_fault(
        &self,
        pool: &ForkPool<'_, '_>,
        workload: Option<CrashWorkload<'_>>,
        fault: &FaultRecord,
    ) -> Result<Option<CheckFailure>> {
        let workload = workload.ok_or_else(|| {
            let message = format!("the workload for {} is Rust code in a test", self.name);
            Error::refused(message, format!("run that test with {}={}", env::REPLAY, self.name))
        })?;
        let runner = FaultRunner {
            pool,
            workload,
            timeout: fault.workload_timeout,
            limit_mib: fault.limit_mib,
        };
        let ran = runner.run(Some(fault.injected)).await?;
        if let Some(run) = &ran.run {
            self.saved.delete_recording(run.id).await?;
        }
        if ran.page_cache_failure.is_none()
            && (!ran.is_reached || ran.is_read_only || ran.run.is_none())
        {
            let message =
                format!("the workload ran differently this time, in which {}", fault.injected);
            return Err(
                Error::new(ErrorKind::CommandFailed, message).hint("replay the finding again")
            );
        }
        Ok(ran.page_cache_failure)
    }
}
