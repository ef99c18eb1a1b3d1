//! Rejects the settings of a fault test that cannot work, so that the user gets an error before any lengthy run.
//!
//! [`FaultTest::validate`] needs no VMs. [`FaultTest::member_vms`] checks the rest once the cluster exists. The
//! settings for *scenarios* (built-in fault plans), *damage* (corrupting a member's files) and the clients' load are
//! checked in the files that use them.

use super::{FaultScenario, FaultTest};
use crate::api::cluster::{Cluster, FaultPlan, MemberRole};
use crate::api::health::check::AllowedHealth;
use crate::api::vm::Vm;
use crate::base::error::{Error, Result};
use crate::base::timeouts;

const CLIENTS_MAX: usize = 32;
const COMMAND_BYTES_MAX: usize = 64 << 10;

impl FaultTest {
    pub(super) fn validate(&self) -> Result<()> {
        for line in self.settings.commands.values() {
            if line.trim().is_empty() || line.contains('\0') || line.len() > COMMAND_BYTES_MAX {
                return Err(Error::refused(
                    "a command of the fault test is empty, contains NUL or exceeds 64 KiB",
                    "check its quoting, or copy a script into the VMs",
                ));
            }
        }

        // `clients` is the number of writers on each member.
        if !(1..=CLIENTS_MAX).contains(&self.clients) {
            return Err(Error::refused(
                format!("cannot run {} writers on each member", self.clients),
                format!("use 1 to {CLIENTS_MAX}"),
            ));
        }

        let times = [
            self.recovery_timeout,
            self.check_timeout,
            self.interval.unwrap_or_default(),
            self.operation_timeout.unwrap_or_default(),
        ];
        if times.iter().any(|time| *time > timeouts::FAULT_PLAN_SPAN_MAX) {
            return Err(Error::refused(
                "a timeout or the interval is longer than a week",
                "use a shorter time",
            ));
        }

        // The clients either add numbers to a *set*, or overwrite the single value of a *register*. These options only
        // relax the set's checker. A register's history must always be linearizable, so they would have no effect.
        let relaxes_set_rules =
            self.rules.allows_stale || self.rules.allows_duplicates || self.rules.allows_divergence;
        if self.has_register() && relaxes_set_rules {
            return Err(Error::refused(
                "a register cannot allow stale reads, duplicates or divergence",
                "test a set instead",
            ));
        }

        let has_no_faults = match &self.settings.plan {
            Some(plan) => plan.steps().is_empty(),
            None => {
                self.settings.plans_max == 0 && self.scenarios.as_ref().is_some_and(Vec::is_empty)
            }
        };
        if has_no_faults {
            return Err(Error::refused(
                "the fault test has no faults",
                "choose a scenario, or allow a random plan",
            ));
        }

        // The number of members is not known yet, so assume that there are enough.
        self.validate_scenarios(usize::MAX)?;
        self.validate_damage()?;
        self.validate_load()?;
        // Compile the `allow_health` patterns now, only to reject an invalid regular expression.
        AllowedHealth::new(&self.settings.allowed)?;
        Ok(())
    }

    /// Returns the VMs that run servers, in the cluster's order. Fails if a chosen scenario or the user's plan needs
    /// more members, or if a name matches no VM.
    pub(super) fn member_vms(&self, cluster: &Cluster) -> Result<Vec<Vm>> {
        let chosen =
            self.members.iter().map(|name| cluster.vm(name)).collect::<Result<Vec<_>>>()?;
        let mut vms = cluster.vms();
        if !chosen.is_empty() {
            vms.retain(|vm| chosen.iter().any(|member| member.name() == vm.name()));
        }

        // Naming files to damage adds the damage scenarios, unless the user's own plan replaces all scenarios. They
        // damage a minority of the members and need an intact majority, which takes three members. That minimum comes
        // from the table of scenarios, where both damage scenarios have the same one.
        if !self.damage.is_empty() && self.settings.plan.is_none() {
            let needed = FaultScenario::DamageLeader.row().members_min;
            require_members("damage to a minority", needed, vms.len())?;
        }
        self.validate_scenarios(vms.len())?;

        let steps = self.settings.plan.iter().flat_map(FaultPlan::steps);
        for name in steps.flat_map(|step| step.fault.members()) {
            if let Some(role) = MemberRole::of(name) {
                // Roles are numbered from 0, which is the leader.
                require_members(&format!("the role {role}"), role.0.saturating_add(1), vms.len())?;
            } else {
                cluster.vm(name)?;
            }
        }
        Ok(vms)
    }
}

fn require_members(feature: &str, needed: usize, available: usize) -> Result<()> {
    if needed > available {
        let message = format!("{feature} needs {needed} members, but the test has {available}");
        return Err(Error::refused(message, "use more VMs"));
    }
    Ok(())
}
