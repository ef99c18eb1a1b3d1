//! Makes each member that a fault has hit necessary for a write.
//!
//! A cluster works just as well without a member that has never rejoined, until the next fault. So after the recovery, other
//! members are isolated until only a bare majority with that member is left. The leader stays, which avoids a failover.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::{RunStop, TestRun};
use crate::api::cluster::{PlanStep, PlannedFault};
use crate::base::erased::join::try_join_all;
use crate::testing::search::fault_test::clients::{ClientProgress, HeldClients};
use crate::testing::search::history::AwaitedState;

/// The bare majorities that together need each link of the `affected` members. With a leader, only its own links carry writes.
fn bare_majorities(
    size: usize,
    leader: Option<usize>,
    affected: &BTreeSet<usize>,
) -> Vec<BTreeSet<usize>> {
    let majority = size / 2 + 1;
    if majority == size {
        return Vec::new();
    }
    let mut groups: Vec<BTreeSet<usize>> = Vec::new();
    for hub in leader.map_or_else(|| affected.clone(), |leader| [leader].into()) {
        let is_unproven = |peer: &usize| {
            let is_hit = affected.contains(&hub) || affected.contains(peer);
            *peer != hub
                && is_hit
                && !groups.iter().any(|group| group.contains(&hub) && group.contains(peer))
        };
        let peers: Vec<_> = (0..size).filter(is_unproven).collect();
        for needed in peers.chunks(majority - 1) {
            let mut group: BTreeSet<_> = needed.iter().copied().chain([hub]).collect();
            let others: Vec<_> =
                (0..size).filter(|it| !group.contains(it)).take(majority - group.len()).collect();
            group.extend(others);
            groups.push(group);
        }
    }
    groups
}

impl TestRun<'_> {
    pub(super) fn can_prove_rejoin(&self) -> bool {
        self.vms.len() > 2
            && self.profile.rejoin_proof_obstacle().is_none()
            && self.damaged_members().is_empty()
    }

    pub(super) async fn prove_rejoined(&self, affected: &BTreeSet<usize>) -> Result<(), RunStop> {
        if !self.can_prove_rejoin() {
            return Ok(());
        }
        log::debug!("proving that the members are back");
        // Without a single leader, the final reads must still get their chance to show why.
        let leader = self.find_leader().await.unwrap_or_default();
        for group in bare_majorities(self.vms.len(), leader, affected) {
            let needed = group.iter().filter(|it| Some(**it) != leader);
            let needed: Vec<_> = needed.map(|member| self.vms[*member].label()).collect();
            if !self.can_write_with(&group, &needed.join(" and ")).await? {
                let when = format!(
                    "while {} had to take part, and so has not rejoined",
                    needed.join(" or ")
                );
                return Err(RunStop::stalled(
                    AwaitedState::BareMajorityWrite,
                    self.no_writes_message(&when),
                ));
            }
            self.await_recovery().await?;
        }
        Ok(())
    }

    async fn can_write_with(&self, group: &BTreeSet<usize>, needed: &str) -> Result<bool, RunStop> {
        let clients = &self.clients;
        // The user has not asked for this isolation, so what the isolated members would answer is not tested.
        let _others = clients.hold(HeldClients::All, |member| !group.contains(&member));
        let others = (0..self.vms.len()).filter(|member| !group.contains(member));
        let labels = others.map(|member| self.vms[member].label());
        let isolate = |vm: &str| PlannedFault::Isolate { vm: vm.to_owned() };
        let steps: Vec<_> = labels
            .clone()
            .map(|vm| PlanStep::new(Duration::ZERO, self.recovery_limit, isolate(vm)))
            .collect();

        self.witness.begin_phase(true).await;
        let isolations = try_join_all(labels.map(|vm| self.fork.isolate(vm))).await?;
        let began = Instant::now();
        for step in &steps {
            self.witness.began(step, Some(&format!("so that writes need {needed}")));
        }
        let has_written = |progress: &ClientProgress| {
            group.iter().any(|it| progress.members[*it].last_write_began >= Some(began))
        };
        let can_write = clients.wait_for(self.recovery_limit, has_written).await;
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
