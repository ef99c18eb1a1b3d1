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

/// A finding that a [`CrashTest`](super::CrashTest) has kept. It is a [`Snapshot`] of the same name. A state directory keeps
/// the ten that were used last.
#[derive(Debug)]
pub struct CrashReplay {
    saved: SavedSetup,
    run: WorkloadRun,
}

impl CrashReplay {
    /// Opens the finding with that [name](super::CrashFinding::name).
    ///
    /// # Errors
    /// Those of [`Snapshot::find`].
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

    /// The marks before the crash.
    #[must_use]
    pub fn marks(&self) -> Vec<String> {
        self.saved.settings.state.marks(&self.run.events)
    }

    /// Where the state is mounted in the guest.
    #[must_use]
    pub fn mount_point(&self) -> &str {
        self.saved.settings.mount_point()
    }

    /// Starts an ephemeral fork with the state at its [mount point](CrashReplay::mount_point). If the state cannot be mounted,
    /// the second value says why.
    ///
    /// # Errors
    /// Those of [`VmBuilder::start`](crate::VmBuilder::start), such as when the image has changed.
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

    /// Checks the state with a shell command: this one, or the test's own.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if there is neither, and those of [`CrashReplay::open`].
    pub async fn run_shell(&self, check: Option<&str>) -> Result<CrashReport> {
        let Some(line) = check.or(self.saved.settings.check.as_deref()) else {
            let name = &self.saved.name;
            let hint = format!("run that test with {}={name}, or give a check", env::REPLAY);
            return Err(Error::refused(format!("the check of {name} is code of a test"), hint));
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
