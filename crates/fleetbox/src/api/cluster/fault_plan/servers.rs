//! Connects a plan to the servers under test.
//!
//! A cluster only knows its VMs. A fault test also knows the server in each VM and which one is the leader, so it
//! replaces roles with member names, and implements [`PlanServers`] for the running plan to call.

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::{FaultPlan, PlanKind, PlanStep, ServerAction};
use crate::api::vm::Vm;
use crate::api::vm::damage::{DamagedFile, PreparedDamage};
use crate::base::error::{Error, Result};

/// A role that a step can name instead of a member: 0 is the leader, and followers are numbered from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemberRole(pub usize);

impl MemberRole {
    pub(super) const HINT: &str = "the roles are @leader, @follower-1, @follower-2 and so on";

    /// Parses `@leader` or `@follower-N`. Returns `None` for any other name.
    pub(crate) fn of(name: &str) -> Option<Self> {
        if name == "@leader" {
            return Some(Self(0));
        }
        let role = Self(name.strip_prefix("@follower-")?.parse().ok()?);
        // Formatting the role again rejects spellings such as `@follower-0` and `@follower-01`.
        if role.to_string() == name { Some(role) } else { None }
    }
}

impl fmt::Display for MemberRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            0 => f.write_str("@leader"),
            number => write!(f, "@follower-{number}"),
        }
    }
}

/// A program that is already running in a guest, and can set its wall clock.
pub(crate) trait ClockMover: Send + Sync {
    /// Moves the wall clock, and returns the guest's monotonic time in seconds.
    fn move_by(&self, seconds: f64) -> BoxFuture<'_, Result<f64>>;
}

/// The hooks through which a running plan controls and observes the servers under test.
pub(crate) trait PlanServers: Sync {
    /// Applies `action` to the server on `vm`, when a fault begins or ends.
    fn act(&self, vm: Vm, action: ServerAction) -> BoxFuture<'_, Result<()>>;

    /// Returns a running program that can set the guest's clock, if there is one. Otherwise the plan starts its own,
    /// which can take most of a minute in a guest under load.
    fn clock_of(&self, _vm: &Vm) -> Option<Arc<dyn ClockMover>> {
        None
    }

    /// Called just before a file is damaged. A fault test kills the server here.
    fn before_damage<'a>(
        &'a self,
        _vm: Vm,
        _damage: &'a mut PreparedDamage,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Called once the file has been damaged. A fault test restarts the server here.
    fn after_damage(&self, _vm: Vm, _file: &DamagedFile) -> BoxFuture<'_, Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns as soon as a write that begins after this call has been acknowledged.
    fn next_acknowledgement(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    /// Runs the user's command of this name, and returns when it has ended.
    fn run_command<'a>(&'a self, _vm: &'a str, _name: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Called when a paused VM has resumed. Its wall clock catches up when this returns.
    fn after_pause<'a>(&'a self, _step: &'a PlanStep) -> BoxFuture<'a, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Called when the fault has lasted its planned duration. It is healed when this returns.
    fn before_heal<'a>(&'a self, _step: &'a PlanStep) -> BoxFuture<'a, ()> {
        Box::pin(std::future::ready(()))
    }
}

impl PlanStep {
    pub(crate) fn has_roles(&self) -> bool {
        self.fault.members().into_iter().any(|name| MemberRole::of(name).is_some())
    }
}

impl FaultPlan {
    pub(crate) fn has_roles(&self) -> bool {
        self.steps.iter().any(PlanStep::has_roles)
    }

    /// Fails if a step uses a role, an end condition or a fault that only a fault test supports.
    pub(crate) fn refuse_fault_test_steps(&self) -> Result<()> {
        let needs_servers = |step: &&PlanStep| {
            step.has_roles()
                || step.until.is_some()
                || PlanKind::OF_SERVER.contains(&step.fault.kind())
                || matches!(step.fault.kind(), PlanKind::CutAfterAck | PlanKind::Run)
        };
        match self.steps.iter().find(needs_servers) {
            Some(step) => Err(Error::refused(
                format!("the fault `{step}` requires a fault test"),
                "run this plan with `fleetbox fault test --plan` or `FaultTest::plan`",
            )),
            None => Ok(()),
        }
    }
}
