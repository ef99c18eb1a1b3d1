//! Checks what the members have stored on disk, by restarting them once more after the recovery and reading again.
//!
//! A member that was killed or lost power has to catch up with the others. If it only does so in memory, it still
//! passes the *final reads*, which follow the recovery, because those are answered by the running process. So each such
//! member is killed and started again.
//!
//! This restart is a kill without *load*, that is, while the clients are stopped. A power cut would cost a boot, and a
//! write in flight would test the failover again instead of the disk.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use super::{RunStop, TestRun};
use crate::api::cluster::{PlanStep, PlannedFault, ServerAction};
use crate::base::erased::join::try_join_all;
use crate::base::erased::sort::Sort;
use crate::base::error::Result;
use crate::base::mutex::unpoisoned;
use crate::testing::search::history::RunEvent;
use crate::testing::search::server_state::ServerKind;
use crate::testing::trial::failure_of;

/// Takes the members that each fault has hit, and returns the groups to restart one after another. Each member is in
/// exactly one group.
///
/// Members only restart together if one fault has hit them together. A store that keeps its data in the memory of a
/// majority can survive the plan, but would lose data if all affected members went down at once.
fn restart_groups(mut groups: Vec<BTreeSet<usize>>) -> Vec<BTreeSet<usize>> {
    // The largest groups come first, and each member stays in the first group that contains it. An earlier kill of one
    // member therefore does not split up the members that later lost power together.
    groups.order_by_key(|group| Reverse(group.len()));
    let mut assigned = BTreeSet::new();
    for group in &mut groups {
        group.retain(|member| assigned.insert(*member));
    }
    groups.retain(|group| !group.is_empty());
    groups
}

impl TestRun<'_> {
    /// Restarts the members whose servers the plan has restarted, and repeats the final reads after each group. The
    /// load must have stopped, so that no write is in flight when a server is killed.
    pub(super) async fn restart_and_read_again(&self) -> Result<(), RunStop> {
        let servers = &self.clients.servers;
        let faults = unpoisoned(&self.state).faults.clone();
        let restarting_faults = faults.iter().filter(|fault| fault.kind().restarts_server());
        let groups =
            restart_groups(restarting_faults.map(|fault| self.member_indexes(fault)).collect());
        if groups.is_empty() {
            return Ok(());
        }

        // A member whose files the test has corrupted need not start again, and one without a server has nothing to
        // kill.
        let has_no_server = |member: &usize| servers.members[*member].kind() == ServerKind::Nothing;
        if !self.damaged_members().is_empty() || groups.iter().flatten().any(has_no_server) {
            let gap = "another restart after the recovery, as a member is damaged or has no server";
            self.log_event(RunEvent::NotTested(gap.to_owned()));
            return Ok(());
        }

        // A program that has gone missing must be noticed now, because the restart would bring it back.
        servers.check_programs_running().await;

        log::debug!("restarting the members that have caught up");
        for (index, group) in groups.iter().enumerate() {
            if let Some(message) = failure_of(self.restart(group)).await? {
                return Err(RunStop::Event(RunEvent::NotInjected(message)));
            }
            self.log_event(RunEvent::Restarted(group.len()));

            let is_last_group = index + 1 == groups.len();
            self.clients.with_load(Box::pin(self.await_restarted(group, is_last_group))).await?;
            let is_data_correct = self.run_final_reads().await?;
            // The run has failed, and a further restart could cure the broken member and hide that.
            if !is_data_correct {
                break;
            }
        }
        Ok(())
    }

    /// Kills the servers of these members and starts them again. The *witness*, which samples the guests to confirm
    /// each fault's effect, checks these kills too.
    async fn restart(&self, group: &BTreeSet<usize>) -> Result<()> {
        let vms: Vec<_> = group.iter().map(|member| self.vms[*member].clone()).collect();
        let mut steps = Vec::new();
        for vm in &vms {
            let fault = PlannedFault::Kill { vm: vm.label().to_owned() };
            steps.push(PlanStep::new(Duration::ZERO, Duration::ZERO, fault));
        }

        // `false`, because the evidence for a kill needs no fresh sample from before it.
        self.witness.begin_phase(false).await;
        try_join_all(vms.iter().map(|vm| self.act(vm.clone(), ServerAction::Kill))).await?;
        for step in &steps {
            self.witness.began(step, Some("to check what it has stored"));
        }
        for step in &steps {
            self.witness.await_evidence(step).await;
            self.witness.ending(step);
        }

        try_join_all(vms.iter().map(|vm| self.act(vm.clone(), ServerAction::Restart))).await?;
        for step in &steps {
            self.witness.healed(step);
        }
        self.witness.log_effects().await;
        Ok(())
    }

    /// Waits until the restarted members are back. The load must be running.
    async fn await_restarted(
        &self,
        group: &BTreeSet<usize>,
        is_last_group: bool,
    ) -> Result<(), RunStop> {
        self.await_containers().await;
        self.await_processes().await;
        // `true` says that servers have been restarted.
        self.await_members_back(true).await?;

        // A member that answers reads may only be forwarding them. That is not enough if another group goes down next:
        // this group must take part in writes first. And if followers refuse reads, only a write that needs them shows
        // that they are back. The *rejoin proof* forces such a write by isolating other members.
        if !self.profile.all_answer_reads || !is_last_group {
            self.prove_rejoined(group).await?;
        }
        // Without the proof, the only option is to give the members time to catch up.
        if !is_last_group && !self.can_prove_rejoin() {
            tokio::time::sleep(self.profile.fault_length() / 2).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_member_restarts_once_and_only_with_those_of_one_fault() {
        let groups = restart_groups(vec![[0].into(), [1].into(), [1, 2].into(), [0].into()]);
        assert_eq!(groups, [[1, 2].into(), [0].into()]);
    }
}
