//! Restarts each member that was killed or lost its power once more, after it has caught up, and reads again.
//!
//! The final reads come from running processes. A member that has only caught up in its memory would pass them.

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

/// Members only restart together if one fault has hit them together. A store that keeps its data in the memory of a majority
/// promises no more than that.
fn restart_groups(mut hit: Vec<BTreeSet<usize>>) -> Vec<BTreeSet<usize>> {
    hit.order_by_key(|group| usize::MAX - group.len());
    let mut seen = BTreeSet::new();
    for group in &mut hit {
        group.retain(|member| seen.insert(*member));
    }
    hit.retain(|group| !group.is_empty());
    hit
}

impl TestRun<'_> {
    /// The clients must have stopped, so that no write is on its way when a server is killed.
    pub(super) async fn restart_and_read_again(&self) -> Result<(), RunStop> {
        let servers = &self.clients.servers;
        let faults = unpoisoned(&self.state).faults.clone();
        let restarting = faults.iter().filter(|fault| fault.kind().restarts_server());
        let groups = restart_groups(restarting.map(|fault| self.member_indexes(fault)).collect());
        if groups.is_empty() {
            return Ok(());
        }
        let has_no_server = |it: &usize| servers.members[*it].kind() == ServerKind::Nothing;
        if !self.damaged_members().is_empty() || groups.iter().flatten().any(has_no_server) {
            let gap = "another restart after the recovery, as a member is damaged or has no server";
            self.log_event(RunEvent::NotTested(gap.to_owned()));
            return Ok(());
        }
        // The restart would bring back a program that has gone missing.
        servers.check_programs_running().await;
        log::debug!("restarting the members that have caught up");
        for (number, group) in (1..).zip(&groups) {
            if let Some(why) = failure_of(self.restart(group)).await? {
                return Err(RunStop::Event(RunEvent::NotInjected(why)));
            }
            self.log_event(RunEvent::Restarted(group.len()));
            let is_last = number == groups.len();
            self.clients.with_load(Box::pin(self.await_restarted(group, is_last))).await?;
            if !self.run_final_reads().await? {
                break;
            }
        }
        Ok(())
    }

    async fn restart(&self, group: &BTreeSet<usize>) -> Result<()> {
        let vms = || group.iter().map(|member| self.vms[*member].clone());
        let kill = |vm: &str| PlannedFault::Kill { vm: vm.to_owned() };
        let steps: Vec<_> = vms()
            .map(|vm| PlanStep::new(Duration::ZERO, Duration::ZERO, kill(vm.label())))
            .collect();
        self.witness.begin_phase(false).await;
        try_join_all(vms().map(|vm| self.act(vm, ServerAction::Kill))).await?;
        for step in &steps {
            self.witness.began(step, Some("to check what it has stored"));
        }
        for step in &steps {
            self.witness.await_evidence(step).await;
            self.witness.ending(step);
        }
        try_join_all(vms().map(|vm| self.act(vm, ServerAction::Restart))).await?;
        for step in &steps {
            self.witness.healed(step);
        }
        self.witness.log_effects().await;
        Ok(())
    }

    async fn await_restarted(&self, group: &BTreeSet<usize>, is_last: bool) -> Result<(), RunStop> {
        self.await_containers().await;
        self.await_processes().await;
        self.await_members_back(true).await?;
        // A member may only forward its reads, so the next one must not go down before this one takes part in writes.
        if !self.profile.all_answer_reads || !is_last {
            self.prove_rejoined(group).await?;
        }
        if !is_last && !self.can_prove_rejoin() {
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
