//! Owns [`CrashReplay`]: a recording with the machine before it, and one of its states.

use super::checker::Checkers;
use super::{CrashCheck, CrashFinding, CrashReport, DIR, DISK, record, shell, told};
use crate::api::snapshot::Snapshot;
use crate::api::vm::Vm;
use crate::base::env;
use crate::base::error::{Error, Result};
use crate::engine::Engine;
use crate::model::crash::{CrashState, DiskEvent, FindingRecord};
use crate::model::spec::Name;
use crate::ssh::Command;
use crate::testing::trial;

/// A finding that a [`CrashTest`](super::CrashTest) has kept. It is a [`Snapshot`] of the same name. A state root keeps the
/// ten that were used last.
#[derive(Debug)]
pub struct CrashReplay {
    pub(super) name: Name,
    pub(super) snapshot: Snapshot,
    pub(super) events: Vec<DiskEvent>,
    pub(super) finding: FindingRecord,
}

impl CrashReplay {
    /// Opens the finding with that [name](CrashFinding::name).
    ///
    /// # Errors
    /// Those of [`Snapshot::find`].
    pub async fn find(name: &str) -> Result<Self> {
        Self::on(&Engine::from_env()?, name).await
    }

    pub(super) async fn on(engine: &Engine, name: &str) -> Result<Self> {
        let (snapshot, name) = (Snapshot::on(engine, name).await?, Name::new(name)?);
        let finding = snapshot.engine.finding(name.clone()).await?;
        Ok(Self { events: record::events(&snapshot.engine, &name).await?, name, snapshot, finding })
    }

    /// The marks before the crash.
    #[must_use]
    pub fn marks(&self) -> Vec<String> {
        self.finding.state.marks(&self.events)
    }

    /// Starts an ephemeral fork that has the state at `/data`. If that cannot be mounted, the second value says why.
    ///
    /// # Errors
    /// Those of [`VmBuilder::start`](crate::VmBuilder::start), such as when the image has changed.
    pub async fn open(&self) -> Result<(Vm, Result<()>)> {
        let vm = self.fork().await?;
        self.show(&vm, &self.finding.state).await?;
        let output = self
            .as_root(&vm, r#"blockdev --flushbufs "$device" && attach"#)
            .timeout(self.finding.check_timeout)
            .output()
            .await;
        Ok((
            vm,
            output
                .and_then(|output| told(&output))
                .map_err(|e| e.within(format!("cannot mount {DIR}"))),
        ))
    }

    /// Checks the state with a shell command: this one, or that of its test.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if there is neither, and those of [`CrashReplay::open`].
    pub async fn run_shell(&self, check: Option<&str>) -> Result<CrashReport> {
        let Some(line) = check.or(self.finding.check.as_deref()) else {
            let hint = format!("run that test with {}={}, or give a check", env::REPLAY, self.name);
            return Err(Error::refused(
                format!("the check of {} is code of a test", self.name),
                hint,
            ));
        };
        self.check(&|vm, marks| Box::pin(async move { shell(&vm, line, &marks).await })).await
    }

    pub(super) async fn check(&self, check: CrashCheck<'_>) -> Result<CrashReport> {
        let (checkers, state, began) =
            (Checkers::new(self, check, false)?, &self.finding.state, std::time::Instant::now());
        let objection = checkers.judge(checkers.fresh().await?, state, usize::MAX).await?;
        let mut report = CrashReport {
            checked: 1,
            checking: began.elapsed(),
            ..CrashReport::of(&self.events, 1)
        };
        if let Some(objection) = objection {
            report.finding = Some(CrashFinding::of(&checkers, state, objection, true).await?);
        }
        checkers.close().await;
        Ok(report)
    }

    pub(super) async fn fork(&self) -> Result<Vm> {
        let label =
            self.snapshot.record().members.first().map_or(&self.name, |saved| saved.record.label());
        Box::pin(
            self.snapshot
                .fork(trial::unique("check")?)?
                .labelled(label.clone())
                .ephemeral(true)
                .start(),
        )
        .await
    }

    pub(super) async fn show(&self, vm: &Vm, state: &CrashState) -> Result<()> {
        vm.engine().show_crash(vm.id(), DISK.to_owned(), self.name.clone(), state.clone()).await
    }

    pub(super) fn as_root(&self, vm: &Vm, script: &str) -> Command {
        record::as_root(vm, (&self.finding.file_system, &self.finding.mount_options), script)
    }

    pub(super) async fn keep(&self, state: &CrashState) -> Result<()> {
        let finding = FindingRecord { state: state.clone(), ..self.finding.clone() };
        self.snapshot.engine.keep_finding(self.name.clone(), finding).await
    }
}
