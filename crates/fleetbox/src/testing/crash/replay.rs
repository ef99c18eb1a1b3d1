//! Owns [`CrashReplay`]: the way back to the state of a stored finding.

use std::time::Instant;

use super::explain::explain;
use super::forks::{self, CheckInput, ForkPool, HealthTiming};
use super::record::WorkloadRun;
use super::saved::SavedSetup;
use super::search::ConfirmedFailure;
use super::{CrashCheck, CrashReport, shell};
use crate::api::health::check::AllowedHealth;
use crate::api::snapshot::Snapshot;
use crate::api::vm::Vm;
use crate::base::env;
use crate::base::error::{Error, Result};
use crate::base::untrusted::console::harmless;
use crate::engine::HostPool;
use crate::model::spec::Name;
use crate::testing::trial::ProgressReporter;

/// Reopens a finding saved by a [`CrashTest`](super::CrashTest), so that you can inspect it or check it again.
///
/// A finding is stored as a [`Snapshot`] with the same name. The state directory keeps the ten most recently used
/// findings.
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
    run: WorkloadRun,
}

impl CrashReplay {
    /// Looks up a finding by [name](super::CrashFinding::name).
    ///
    /// # Errors
    /// Same as [`Snapshot::find`].
    pub async fn find(name: &str) -> Result<Self> {
        Self::on(&HostPool::from_env()?, name).await
    }

    pub(super) async fn on(hosts: &HostPool, name: &str) -> Result<Self> {
        let snapshot = Snapshot::on(hosts, name).await?;
        let name = Name::new(name)?;
        let settings = snapshot.engine.finding(name.clone()).await?;
        let model = settings.model;
        let allowed = AllowedHealth::new(&settings.allowed)?;
        let saved = SavedSetup { name, snapshot, settings, allowed, has_agent: false };
        let run = WorkloadRun {
            model,
            events: saved.events(model).await?,
            changes: None,
            outside: Vec::new(),
        };
        Ok(Self { saved, run })
    }

    /// Returns the marks recorded before the crash.
    #[must_use]
    pub fn marks(&self) -> Vec<String> {
        self.saved.settings.state.marks(&self.run.events)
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
        let vm = Box::pin(self.saved.fork()?.start()).await?;
        let mut agent = self.saved.start_agent(&vm).await?;
        self.saved.show(&vm, settings.model, &settings.state).await?;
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
    /// Returns [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if `check` is `None` and the original check
    /// was not a shell command. Also fails in the same cases as [`CrashReplay::open`].
    pub async fn run_shell(&self, check: Option<&str>) -> Result<CrashReport> {
        let Some(line) = check.or(self.saved.settings.check.as_deref()) else {
            let name = &self.saved.name;
            let hint =
                format!("run that test with {}={name}, or specify a check command", env::REPLAY);
            return Err(Error::refused(
                format!("the check for {name} is Rust code in a test, not a shell command"),
                hint,
            ));
        };
        self.check(&|vm, marks| {
            Box::pin(async move { shell::check(&vm, self.mount_point(), line, &marks).await })
        })
        .await
    }

    pub(super) async fn check(&self, check: CrashCheck<'_>) -> Result<CrashReport> {
        let began = Instant::now();
        let silent = ProgressReporter::new(|_| ());
        let pool = ForkPool::new(&self.saved, check, &silent);
        let input = CheckInput::of(&self.run, self.saved.settings.state.clone());
        let failure =
            Box::pin(pool.check(Box::pin(pool.fresh()).await?, &input, HealthTiming::Now)).await?;
        let mut report = CrashReport {
            states: 1,
            checked: 1,
            checking: began.elapsed(),
            ..CrashReport::of(&self.run)
        };
        if let Some(failure) = failure {
            let found = ConfirmedFailure { run: &self.run, state: input.state, failure };
            let mut finding = Box::pin(explain(&pool, &found, true)).await?.finding;
            // Their evidence was only there while the workload ran.
            finding.causes =
                self.saved.settings.causes.iter().map(|cause| harmless(cause.as_bytes())).collect();
            report.finding = Some(finding);
        }
        pool.destroy_idle().await;
        Ok(report)
    }
}
