//! Measures how the system uses its disk, for the *scenarios* (built-in fault plans) that *damage*, or corrupt, its
//! files or cut the power at a disk flush.
//!
//! The damage scenarios need to know how many files match each `--damage` pattern, and which kinds of damage work on
//! them. `cut-at-flush` needs the sizes of the server's flushes, to tell an ordinary commit from a rarer operation such
//! as a compaction. Both are measured before any plan runs, and `scenarios/storage.rs` builds the plans. This file also
//! validates the damage settings.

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

/// Flushes are recorded until there are this many, or until [`WATCH_TIME`] has passed.
const FLUSHES_WATCHED: usize = 1000;
const WATCH_TIME: Duration = Duration::from_secs(30);
const WATCH_POLL: Duration = Duration::from_millis(500);

#[derive(Clone, Default)]
pub(super) struct StorageProfile {
    pub targets: Vec<DamageTarget>,
    /// The kinds of damage that the user wants and that work on these files.
    pub damage_kinds: Vec<DamageKind>,
    /// How much data each of one member's flushes stored under a steady load, in the order of the flushes.
    pub flush_sizes_kib: Vec<u64>,
}

/// One `--damage` pattern.
#[derive(Clone)]
pub(super) struct DamageTarget {
    pub pattern: String,
    /// The number of files that match it.
    pub files: u64,
}

impl FaultTest {
    /// Returns the first value that the clients write. They count up from there.
    pub(super) fn first_value(&self) -> u32 {
        let mut plan_steps = self.settings.plan.iter().flat_map(FaultPlan::steps);
        let damages_files =
            !self.damage.is_empty() || plan_steps.any(|step| step.fault.kind() == PlanKind::Damage);
        if damages_files {
            // To flip a bit in a written value, the guest must find that value in a file, where small values would look
            // like lengths and indexes.
            RECOGNIZABLE_VALUES
        } else if self.load.preload_command.is_some() {
            // The smaller values are reserved for the user's command that stores data before any fault.
            PRELOAD_MAX + 1
        } else {
            // Small values are the easiest to read in a finding.
            1
        }
    }

    pub(super) fn validate_damage(&self) -> Result<()> {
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

        if let Some(chosen) = &self.scenarios
            && self.settings.plan.is_none()
            && !chosen.iter().any(|scenario| scenario.needs(ScenarioNeed::Damage))
        {
            return Err(Error::refused(
                "none of the chosen scenarios damages files",
                "add damage-leader or damage-lagging, or leave out --damage",
            ));
        }

        // Each pattern will end up in a plan, so building a plan with it shows whether it is valid.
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

    /// Whether any plan will be built from a [`StorageProfile`].
    pub(super) fn needs_storage_profile(&self, has_durable_disks: bool) -> bool {
        let cuts_at_flushes = has_durable_disks && self.includes(FaultScenario::CutAtFlush);
        self.settings.plan.is_none() && (!self.damage.is_empty() || cuts_at_flushes)
    }

    /// Measures the files and flushes of `leader`, which can be any member if the leader is unknown.
    pub(super) async fn measure_storage(
        &self,
        fork: &Cluster,
        run: &TestRun<'_>,
        leader: &Vm,
        warnings: &mut Vec<SearchWarning>,
    ) -> Result<StorageProfile> {
        let mut storage = StorageProfile::default();

        // Preparing the damage only starts the guest program that inspects the files. Nothing is damaged yet, so the
        // kind is only a placeholder. All patterns share one list of kinds, so read errors are ruled out if any
        // pattern's files cannot have them.
        let mut read_error_obstacle = None;
        for pattern in &self.damage {
            let mut prepared = leader.damage(pattern, DamageKind::FlipBit).prepare().await?;
            if let Err(error) = prepared.check_read_errors().await {
                read_error_obstacle.get_or_insert(error);
            }
            let files = prepared.count_files().await?;
            storage.targets.push(DamageTarget { pattern: pattern.clone(), files });
        }
        if !self.damage.is_empty() {
            storage.damage_kinds =
                self.supported_damage_kinds(leader, read_error_obstacle, warnings)?;
        }

        // Only a *durable* disk, which loses its unflushed writes in a power cut, reports its flushes. `durable_disks`
        // fails if the VM has none.
        if self.includes(FaultScenario::CutAtFlush) && leader.durable_disks(None).await.is_ok() {
            self.settings.progress.say("watching the disk's flushes");
            storage.flush_sizes_kib = run.clients.with_load(watch_flushes(fork, leader)).await?;
        }
        Ok(storage)
    }

    /// Returns the kinds of damage that work on this VM. `read_error_obstacle` says why read errors cannot be injected
    /// into the files' file system, if that is the case.
    fn supported_damage_kinds(
        &self,
        vm: &Vm,
        mut read_error_obstacle: Option<Error>,
        warnings: &mut Vec<SearchWarning>,
    ) -> Result<Vec<DamageKind>> {
        let mut kinds = Vec::new();
        for kind in self.chosen_damage_kinds() {
            let mut obstacle = kind.check_backend(vm).err();
            if obstacle.is_none() && kind == DamageKind::ReadError {
                obstacle = read_error_obstacle.take();
            }
            match obstacle {
                None => kinds.push(kind),
                // A kind that the user has asked for must work. A default one is just left out.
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

/// Returns the sizes of the VM's next flushes, in KiB.
async fn watch_flushes(fork: &Cluster, vm: &Vm) -> Result<Vec<u64>> {
    // Discard the flushes so far. They include the server's start, which does not recur under a steady load.
    fork.take_flush_sizes_kib(vm).await?;

    let deadline = Instant::now() + WATCH_TIME;
    let mut sizes_kib = Vec::new();
    while sizes_kib.len() < FLUSHES_WATCHED && Instant::now() < deadline {
        sleep(WATCH_POLL).await;
        sizes_kib.extend(fork.take_flush_sizes_kib(vm).await?);
    }
    Ok(sizes_kib)
}
