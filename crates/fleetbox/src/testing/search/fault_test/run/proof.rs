//! The *rejoin proof*, which checks that each member that a fault has hit takes part in writes again.
//!
//! A cluster works just as well without one member, so a member that never rejoins would go unnoticed until the next
//! fault. After the recovery, the run therefore isolates other members until only a *bare majority* is left: just over
//! half of the members, so that a write needs every one of them. If a write succeeds, they are all back. The leader is
//! always part of that majority, which avoids a failover.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::{RunStop, TestRun};
use crate::api::cluster::{PlanStep, PlannedFault};
use crate::base::erased::join::try_join_all;
use crate::testing::search::fault_test::clients::{ClientProgress, HeldClients};
use crate::testing::search::history::AwaitedState;

/// Returns the bare majorities to test, as sets of member indexes.
///
/// A member may have reconnected to some of its peers only, so the groups together cover each link that carries writes
/// and has an `affected` member at either end. If there is a leader, only the leader's links carry writes.
fn bare_majorities(
    member_count: usize,
    leader: Option<usize>,
    affected: &BTreeSet<usize>,
) -> Vec<BTreeSet<usize>> {
    // With one or two members, every write needs all of them anyway.
    let majority_size = member_count / 2 + 1;
    if majority_size == member_count {
        return Vec::new();
    }

    // A hub is a member whose links are to be covered. Without a known leader, a write may travel between any two
    // members, so each affected member is a hub.
    let hubs = match leader {
        Some(leader) => BTreeSet::from([leader]),
        None => affected.clone(),
    };
    let mut groups: Vec<BTreeSet<usize>> = Vec::new();
    for hub in hubs {
        let mut untested_peers = Vec::new();
        for peer in 0..member_count {
            let is_link_affected = affected.contains(&hub) || affected.contains(&peer);
            let is_covered =
                groups.iter().any(|group| group.contains(&hub) && group.contains(&peer));
            if peer != hub && is_link_affected && !is_covered {
                untested_peers.push(peer);
            }
        }

        // Each group contains the hub and as many of those peers as fit. The last one is filled up with other members,
        // because a group below the majority could never write.
        for peers in untested_peers.chunks(majority_size - 1) {
            let mut group: BTreeSet<usize> = peers.iter().copied().collect();
            group.insert(hub);
            for member in 0..member_count {
                if group.len() < majority_size {
                    group.insert(member);
                }
            }
            groups.push(group);
        }
    }
    groups
}

impl TestRun<'_> {
    /// Whether the proof applies. It needs a member that can be isolated without losing the majority, a system whose
    /// writes depend on a majority, and no member whose files the test has corrupted, since that member is allowed to
    /// stay down.
    pub(super) fn can_prove_rejoin(&self) -> bool {
        self.vms.len() > 2
            && self.profile.rejoin_proof_obstacle().is_none()
            && self.damaged_members().is_empty()
    }

    /// Stops the run unless each of the `affected` members can take part in a write. The clients must be writing.
    pub(super) async fn prove_rejoined(&self, affected: &BTreeSet<usize>) -> Result<(), RunStop> {
        if !self.can_prove_rejoin() {
            return Ok(());
        }
        log::debug!("proving that the members are back");

        // The lack of a single leader must not stop the run here, because the final reads may show the cause. The run
        // looks for the leader again at that point.
        let leader = self.find_leader().await.unwrap_or_default();

        for group in bare_majorities(self.vms.len(), leader, affected) {
            let followers = group.iter().filter(|member| Some(**member) != leader);
            let follower_labels: Vec<_> =
                followers.map(|member| self.vms[*member].label()).collect();
            if !self.can_write_with_only(&group, &follower_labels.join(" and ")).await? {
                let situation = format!(
                    "while {} had to take part, and so has not rejoined",
                    follower_labels.join(" or ")
                );
                let message = self.no_writes_message(&situation);
                return Err(RunStop::stalled(AwaitedState::BareMajorityWrite, message));
            }
            self.await_recovery().await?;
        }
        Ok(())
    }

    /// Isolates all members outside the group, and returns whether the group can still write. `tested_members` names
    /// the group's followers for the timeline.
    async fn can_write_with_only(
        &self,
        group: &BTreeSet<usize>,
        tested_members: &str,
    ) -> Result<bool, RunStop> {
        let clients = &self.clients;
        // The user has not asked for this isolation, so the answers of the isolated members must not cause a finding.
        let _hold = clients.hold(HeldClients::All, |member| !group.contains(&member));

        // The *witness*, which samples the guests to confirm each fault's effect, checks these isolations too, and
        // needs a plan step for each.
        let mut outsider_labels = Vec::new();
        let mut steps = Vec::new();
        for (member, vm) in self.vms.iter().enumerate() {
            if !group.contains(&member) {
                let fault = PlannedFault::Isolate { vm: vm.label().to_owned() };
                steps.push(PlanStep::new(Duration::ZERO, self.recovery_limit, fault));
                outsider_labels.push(vm.label());
            }
        }

        // `true` waits for a sample of each guest from after the previous faults.
        self.witness.begin_phase(true).await;
        let isolations =
            try_join_all(outsider_labels.into_iter().map(|label| self.fork.isolate(label))).await?;
        let began = Instant::now();
        for step in &steps {
            self.witness.began(step, Some(&format!("so that writes need {tested_members}")));
        }

        let has_group_written = |progress: &ClientProgress| {
            group.iter().any(|member| progress.members[*member].has_write_since(began))
        };
        let can_write = clients.wait_for(self.recovery_limit, has_group_written).await;

        for (step, isolation) in steps.into_iter().zip(isolations) {
            self.witness.await_evidence(&step).await;
            self.witness.ending(&step);
            isolation.heal().await?;
            self.witness.healed(&step);
        }
        self.witness.log_effects().await;
        Ok(can_write)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_affected_member_is_in_a_bare_majority_with_the_leader() {
        for size in 3..=7 {
            for leader in [None, Some(1)] {
                for bits in 0..1 << size {
                    let affected: BTreeSet<_> =
                        (0..size).filter(|member| bits >> member & 1 == 1).collect();
                    let groups = bare_majorities(size, leader, &affected);
                    assert!(
                        groups.iter().all(|it| it.len() == size / 2 + 1
                            && leader.is_none_or(|one| it.contains(&one)))
                    );
                    assert!(
                        affected.is_subset(&groups.into_iter().flatten().chain(leader).collect())
                    );
                }
            }
        }
        for leader in [None, Some(0)] {
            assert_eq!(bare_majorities(3, leader, &[0].into()), [[0, 1].into(), [0, 2].into()]);
        }
        assert!(bare_majorities(2, Some(0), &[1].into()).is_empty());
    }
}
