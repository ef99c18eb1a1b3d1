//! The parts of a start that concern the guest agent: whether the VM can have one, and whether its guest runs it.
//!
//! The agent is a process in the guest that runs commands without SSH. The holder, the process that runs a cluster's
//! VMs, reaches it over a hidden *control NIC*. A holder that an older fleetbox release started cannot provide that
//! NIC.

use std::time::Duration;

use super::context::Launch;
use super::prepared::PreparedLaunch;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::agent::{AgentState, Via};
use crate::model::record::VmRecord;
use crate::model::request::Origin;
use crate::ssh::{Command, Session, agent};

/// The agent starts before sshd, so after a login it answers at once unless the host is very busy.
const ANSWER_AFTER_LOGIN: Duration = Duration::from_secs(2);
const READY_FILE: &str = "/run/fleetbox-agent/ready";
const CHECK_TIMEOUT: Duration = Duration::from_mins(1);

/// A new VM goes without an agent if an earlier release is running its cluster. It then needs a cold boot, because
/// golden snapshots include the agent.
///
/// `known` is the VM's record if it exists. Such a VM, or one from a named snapshot, already has its NICs, so `check`
/// refuses it instead if they include the control NIC.
pub(super) fn fit_to_holder(launch: &mut Launch, known: Option<&VmRecord>) {
    let request = &mut launch.request;
    if launch.has_old_holder && known.is_none() && !matches!(request.origin, Origin::Snapshot(..)) {
        launch
            .progress
            .note("booting without a guest agent, because an earlier release runs this cluster");
        request.origin = Origin::Boot;
        // That holder would reject a record with this option.
        request.spec.no_agent = false;
    }
}

/// Refuses a start that needs an agent which the VM lacks, or a control NIC which its holder cannot provide.
pub(super) fn check(
    launch: &Launch,
    known: Option<&VmRecord>,
    prepared: &PreparedLaunch,
) -> Result<()> {
    let saved = prepared.saved.as_ref().map(|saved| &saved.member.record);
    // An existing VM or a fork has the agent state in its record. A new VM gets whatever its spec and backend imply.
    let state = match known.or(saved) {
        Some(record) => record.agent,
        None if launch.has_old_holder => AgentState::Absent,
        None => VmRecord::described(&launch.request.spec, prepared.start.choice.backend)?.agent,
    };
    if state.has_nic() && launch.has_old_holder {
        let message = "an earlier release of fleetbox is running this cluster's VMs";
        return Err(Error::new(ErrorKind::ProtocolMismatch, message)
            .hint("stop them with `fleetbox down`, then start them again"));
    }
    if launch.request.via == Via::Agent { state.require() } else { Ok(()) }
}

/// Whether a guest that has just booted and accepted a login has tried to start the agent in vain.
pub(super) async fn cannot_run(session: &Session) -> bool {
    if session.agent_state() != AgentState::Running
        || agent::answers(session, ANSWER_AFTER_LOGIN).await
    {
        return false;
    }
    // Silence alone proves nothing on a busy host, so check over SSH that the agent's ready file is missing too.
    let mut check = Command::new(session.with_via(Via::Ssh), "test");
    check.args(["!", "-e", READY_FILE]).sudo().for_fleetbox().polling().timeout(CHECK_TIMEOUT);
    // A check that fails to run proves nothing either, so the VM keeps its agent.
    check.run().await.is_ok()
}
