//! Reopens a stored crash finding, so that the user can look at its disk or run a check on it again.
//!
//! A finding consists of the snapshot from after the setup, a recording, and the choice of one crash state. A replay
//! loads that state into a new fork, so the workload normally does not run again. The exception is a failure that
//! depends on the page cache after an I/O error.
//!
//! A *crash state* is one of the disk contents that a power cut could leave. A *fork* is a VM restored from the
//! snapshot. A *mark* is a line with which the workload records that the program has acknowledged a change.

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
use crate::model::crash::{FaultRecord, FindingRecord};
use crate::model::spec::Name;
use crate::sys::random;
use crate::testing::trial::ProgressReporter;

/// Set in the number of each recording that a replay makes. A test numbers its own recordings from 0.
const REPLAY_RECORDING_BIT: u32 = 1 << 31;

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
    /// The finding's name. Only the first finding of a test has the same name as the snapshot.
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
        // The name is `SNAPSHOT` for a test's first finding, and `SNAPSHOT.NUMBER` for the others.
        let (snapshot_name, number) = name.split_once('.').unwrap_or((name, "1"));
        let snapshot = Snapshot::on(hosts, snapshot_name).await?;
        let snapshot_name = Name::new(snapshot_name)?;

        // The record of the first finding contains the others.
        let mut first = snapshot.engine.finding(snapshot_name.clone()).await?;
        let mut findings = std::mem::take(&mut first.others);
        findings.insert(0, first);
        let count = findings.len();
        let finding = match number.parse::<usize>() {
            Ok(number) if (1..=count).contains(&number) => findings.swap_remove(number - 1),
            _ => {
                let message = format!("there is no finding {}", name.escape_debug());
                let hint = format!("use the name that the crash test printed; it had {count}");
                return Err(Error::new(ErrorKind::NotFound, message).hint(hint));
            }
        };

        // The test may have been strict, and a replay must not accept a health problem that made the test fail.
        let allowed_health = AllowedHealth::new(&finding.allowed)?.strict_if(true);
        // Several replays may run at once, so each numbers its recordings from a random start. The high bit keeps them
        // from overwriting the test's own recordings.
        let first_recording = u32::from_le_bytes(random::bytes()?) | REPLAY_RECORDING_BIT;
        let saved = SavedSetup {
            name: snapshot_name,
            snapshot,
            allowed_health,
            settings: CheckSettings::from_finding(finding.clone()),
            // The guest helper that runs in the snapshot may be from another release, so each fork starts a new one.
            has_waiting_agent: false,
            next_recording: AtomicU32::new(first_recording),
        };

        let id = finding.recording_id();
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
    /// and the result of mounting the state. The two are separate so that you can also inspect a disk that cannot be
    /// mounted.
    ///
    /// # Errors
    /// Same as [`VmBuilder::start`](crate::VmBuilder::start). For example, this fails if the image has changed.
    pub async fn open(&self) -> Result<(Vm, Result<()>)> {
        let settings = &self.saved.settings;
        let vm = Box::pin(self.saved.fork_builder()?.start()).await?;
        let mut agent = self.saved.start_agent(&vm).await?;

        // The user may well read the journal, so have it restarted as for a check that reads logs.
        let restarts = Restarts::new(settings);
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
        let Some(check_command) = check.or(self.saved.settings.check_command.as_deref()) else {
            let name = &self.name;
            let hint =
                format!("run that test with {}={name}, or specify a check command", env::REPLAY);
            return Err(Error::refused(
                format!("the check for {name} is Rust code in a test, not a shell command"),
                hint,
            ));
        };

        // The workload's command is only stored with a finding that had an I/O error.
        let workload_command =
            self.finding.fault.as_ref().and_then(|fault| fault.workload.as_deref());
        let shell_workload: CrashWorkload<'_> = &|_, marks| {
            Box::pin(async move { marks.shell(workload_command.unwrap_or_default()).await })
        };
        let workload = workload_command.is_some().then_some(shell_workload);

        self.check(workload, &|vm, marks| {
            Box::pin(
                async move { shell::check(&vm, self.mount_point(), check_command, &marks).await },
            )
        })
        .await
    }

    /// Runs the check on the finding's state, and explains it if it fails. `workload` is only needed for a finding that
    /// depends on the page cache.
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
        let failure = if let Some(fault) = fault
            && fault.injected.page_cache_kept
        {
            Box::pin(self.run_with_fault(&pool, workload, fault)).await?
        } else {
            let fork = Box::pin(pool.fresh_fork()).await?;
            Box::pin(pool.check(fork, &input, HealthTiming::Now)).await?
        };

        let mut report = CrashReport {
            states: 1,
            checked: 1,
            checking: began.elapsed(),
            ..CrashReport::for_run(&self.run)
        };
        if let Some(failure) = failure {
            // A key serves to group similar failures. A replay has only one, so these arguments do not matter.
            let key = FindingKey::new(SearchMode::PowerCut, &failure, None);
            let found = ConfirmedFailure { run: &self.run, state: input.state, failure, key };
            let injected = fault.map(|fault| fault.injected);
            let mut finding =
                Box::pin(explain(&pool, &found, self.name.clone(), injected)).await?.finding;
            // The causes depend on the file changes that were observed while the workload ran. A replay does not have
            // those, so it shows the stored causes.
            finding.causes =
                self.finding.causes.iter().map(|cause| harmless(cause.as_bytes())).collect();
            report.add_finding(finding);
        }

        pool.destroy_idle().await;
        Ok(report)
    }

    /// Runs the workload with the finding's I/O error again, and then the check. A page cache cannot be stored, so this
    /// is the only way to reproduce a failure that depends on it.
    async fn run_with_fault(
        &self,
        pool: &ForkPool<'_, '_>,
        workload: Option<CrashWorkload<'_>>,
        fault: &FaultRecord,
    ) -> Result<Option<CheckFailure>> {
        let Some(workload) = workload else {
            let message = format!("the workload for {} is Rust code in a test", self.name);
            let hint = format!("run that test with {}={}", env::REPLAY, self.name);
            return Err(Error::refused(message, hint));
        };

        let runner = FaultRunner {
            pool,
            workload,
            timeout: fault.workload_timeout,
            limit_mib: fault.limit_mib,
        };
        let fault_run = runner.run(Some(fault.injected)).await?;
        if let Some(run) = &fault_run.run {
            self.saved.delete_recording(run.id).await?;
        }

        // The lack of a failure only counts as a pass if the fault struck and the check really ran afterwards. It does
        // not run if the error has made the file system read-only, or if the recording has overflowed.
        let was_checked =
            fault_run.is_reached && !fault_run.is_read_only && fault_run.run.is_some();
        if fault_run.page_cache_failure.is_none() && !was_checked {
            let message =
                format!("the workload ran differently this time, in which {}", fault.injected);
            return Err(
                Error::new(ErrorKind::CommandFailed, message).hint("replay the finding again")
            );
        }
        Ok(fault_run.page_cache_failure)
    }
}
