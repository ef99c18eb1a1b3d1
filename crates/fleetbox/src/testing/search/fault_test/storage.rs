//! Learns how the system stores its data, so that damage and power cuts can be aimed.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::load::PRELOAD_MAX;
use super::run::TestRun;
use super::scenarios::ScenarioNeed;
use super::{FaultScenario, FaultTest};
use crate::api::cluster::{Cluster, FaultPlan, MemberRole, PlanKind, PlanStep, PlannedFault};
use crate::api::vm::Vm;
use crate::api::vm::damage::{DamageKind, RECOGNIZABLE_VALUES};
use crate::base::error::{Error, Result};
use crate::testing::search::{SearchWarning, SearchWarningKind};

/// The flushes are watched until either limit is reached.
const FLUSHES_WATCHED: usize = 1000;
const WATCH_TIME: Duration = Duration::from_secs(30);
const WATCH_POLL: Duration = Duration::from_millis(500);

#[derive(Clone, Default)]
pub(super) struct StorageProfile {
    pub targets: Vec<DamageTarget>,
    pub damage_kinds: Vec<DamageKind>,
    /// Of one member under a steady load, in order.
    pub flush_sizes_kib: Vec<u64>,
}

#[derive(Clone)]
pub(super) struct DamageTarget {
    pub pattern: String,
    pub files: u64,
}

impl FaultTest {
    /// Small numbers are easier to read, but in a file they look like lengths and indexes.
    pub(super) fn first_value(&self) -> u32 {
        let mut steps = self.settings.plan.iter().flat_map(FaultPlan::steps);
        let damages =
            !self.damage.is_empty() || steps.any(|step| step.fault.kind() == PlanKind::Damage);
        if damages {
            RECOGNIZABLE_VALUES
        } else if self.load.preload_command.is_some() {
            PRELOAD_MAX + 1
        } else {
            1
        }
    }

    pub(super) fn validate_damage(&self) -> Result<()> {
        let is_named =
            self.scenarios.iter().flatten().any(|scenario| scenario.needs(ScenarioNeed::Damage));
        if self.damage.is_empty() {
            if self.damage_kinds.is_some() {
                return Err(Error::refused(
                    "there are no files to damage",
                    "name them with --damage",
                ));
            }
            return Ok(());
        }
        if self.damage_kinds.as_ref().is_some_and(Vec::is_empty) {
            return Err(Error::refused("no kind of damage is chosen", "choose at least one"));
        }
        if self.scenarios.is_some() && !is_named && self.settings.plan.is_none() {
            return Err(Error::refused(
                "none of the chosen scenarios damages files",
                "add damage-leader or damage-lagging, or leave out --damage",
            ));
        }
        for pattern in self.damage.iter().cloned() {
            let fault = PlannedFault::Damage {
                vm: MemberRole(0).to_string(),
                pattern,
                kind: DamageKind::FlipBit,
                seed: 0,
            };
            FaultPlan::of([PlanStep::new(Duration::ZERO, Duration::from_secs(1), fault)])?;
        }
        Ok(())
    }

    pub(super) fn needs_storage_profile(&self, is_durable: bool) -> bool {
        self.settings.plan.is_none()
            && (!self.damage.is_empty() || is_durable && self.includes(FaultScenario::CutAtFlush))
    }

    /// `leader` may be any member if there is none.
    pub(super) async fn measure_storage(
        &self,
        fork: &Cluster,
        run: &TestRun<'_>,
        leader: &Vm,
        warnings: &mut Vec<SearchWarning>,
    ) -> Result<StorageProfile> {
        let mut storage = StorageProfile::default();
        let mut read_errors = Ok(());
        for pattern in &self.damage {
            let mut prepared = leader.damage(pattern, DamageKind::FlipBit).prepare().await?;
            read_errors = read_errors.and(prepared.check_read_errors().await);
            let files = prepared.count_files().await?;
            storage.targets.push(DamageTarget { pattern: pattern.clone(), files });
        }
        if !self.damage.is_empty() {
            storage.damage_kinds =
                self.supported_damage_kinds(leader, read_errors.err(), warnings)?;
        }
        if self.includes(FaultScenario::CutAtFlush) && leader.durable_disks(None).await.is_ok() {
            self.settings.progress.say("watching the disk's flushes");
            storage.flush_sizes_kib = run.clients.with_load(watch_flushes(fork, leader)).await?;
        }
        Ok(storage)
    }

    /// `unmappable` says why the files' file system allows no read errors.
    fn supported_damage_kinds(
        &self,
        vm: &Vm,
        mut unmappable: Option<Error>,
        warnings: &mut Vec<SearchWarning>,
    ) -> Result<Vec<DamageKind>> {
        let mut kinds = Vec::new();
        for kind in self.chosen_damage_kinds() {
            let obstacle = kind.check_backend(vm).err();
            match obstacle.or_else(|| unmappable.take_if(|_| kind == DamageKind::ReadError)) {
                None => kinds.push(kind),
                Some(error) if self.damage_kinds.is_some() => return Err(error),
                Some(error) => warnings.push(SearchWarning::new(
                    SearchWarningKind::NotCovered,
                    format!("`{kind}` was left out: {}", error.line()),
                    "use --backend qemu and ext4 or XFS, or choose with --damage-kinds",
                )),
            }
        }
        Ok(kinds)
    }
}

async fn watch_flushes(fork: &Cluster, vm: &Vm) -> Result<Vec<u64>> {
    // The flushes of the server's start will not come again.
    fork.take_flush_sizes_kib(vm).await?;
    let deadline = Instant::now() + WATCH_TIME;
    let mut sizes = Vec::new();
    while sizes.len() < FLUSHES_WATCHED && Instant::now() < deadline {
        sleep(WATCH_POLL).await;
        sizes.extend(fork.take_flush_sizes_kib(vm).await?);
    }
    Ok(sizes)
}
