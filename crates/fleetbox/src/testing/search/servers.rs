//! Controls the *servers* of one run, the programs under test, through a helper program in each VM, the *cluster
//! agent*.
//!
//! A fault plan can only act on VMs. [`Servers`] lets it also kill, pause and restart the server inside a VM, and start
//! the server again after a power cut. In the other direction, it passes each agent's events to that member's
//! [`ServerState`], and signals the run when there is *trouble*: an unexpected exit, a lost agent or a broken client.
//!
//! Here a *member* is a VM that runs a server. The cluster's other VMs only get an agent to observe the faults. A
//! *fork* is a cluster restored from a snapshot. Agents are *parked* before the snapshot, which makes them wait for a
//! new connection in each fork. An agent is saved rather than started anew because it must remain the ancestor of the
//! server's processes to learn how they exit.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;

use super::agent::{MemberAgent, MemberEvent, MemberRequest, ServerCall, ServerSettings};
use super::fork_clock::{ForkClock, keeps_snapshot_time};
use super::history::{History, ServerTrouble};
use super::server_state::{ServerKind, ServerProfile, ServerState};
use crate::api::cluster::{Cluster, PlanServers, ServerAction};
use crate::api::health::check::AllowedHealth;
use crate::api::vm::Vm;
use crate::base::env::{self, variables};
use crate::base::erased::join::{join_all, try_join_all};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::guest;
use crate::ssh::channel::answer_within;

const AGENT_TIMEOUT: Duration = Duration::from_mins(2);
const CALL_ALL_TIMEOUT: Duration = Duration::from_secs(10);
const START_POLL: Duration = Duration::from_millis(100);

/// How the servers of a run are started, and which of their exits are acceptable.
pub(super) struct ServerRules {
    /// The user's start command.
    pub start: String,
    pub allowed_exits: Vec<u8>,
    pub allowed_health: AllowedHealth,
    /// What the first run has learned about each member's server. It is empty in the first run itself.
    pub profiles: Vec<ServerProfile>,
    /// The plan contains a clock jump, which the guests' time services must not undo.
    pub will_move_clocks: bool,
    /// A step of the plan may replace the server's programs.
    pub may_be_upgraded: bool,
}

/// The part of a [`ServerState`] that is carried over from a saved cluster into its forks.
pub(super) struct ParkedServer {
    machine_id: String,
    output: String,
}

/// One VM's agent, and the state of its server.
pub(super) struct ServerMember {
    pub label: Arc<str>,
    /// The most recently connected agent. Each boot replaces it.
    agent: watch::Sender<Option<Arc<MemberAgent>>>,
    state: Arc<Mutex<ServerState>>,
}

pub(super) struct Servers {
    pub members: Vec<ServerMember>,
    /// The VMs without a server.
    non_members: Vec<ServerMember>,
    /// The addresses of all VMs, in the order of [`Servers::all`].
    addresses: Vec<String>,
    rules: Arc<ServerRules>,
    /// The environment variables that are the same in every VM.
    variables: BTreeMap<String, String>,
    /// The cluster's wall clock. It is only set in a fork whose clocks continue from the snapshot's time.
    clock: OnceLock<ForkClock>,
    /// Becomes true at the first trouble. The details are in the run's history.
    has_trouble: watch::Sender<bool>,
}

impl ServerMember {
    pub(super) fn state(&self) -> MutexGuard<'_, ServerState> {
        unpoisoned(&self.state)
    }

    /// Returns the current agent, or `None` while the VM is powered off or still booting.
    pub(super) fn agent(&self) -> Option<Arc<MemberAgent>> {
        let agent = self.agent.borrow().clone()?;
        let is_on = self.state().is_on;
        is_on.then_some(agent)
    }

    /// Waits until the VM has booted again. An agent that has lost power may never answer, so callers race their
    /// requests against this.
    pub(super) async fn wait_for_new_agent(&self) {
        drop(self.agent.subscribe().changed().await);
    }

    /// Waits until the server's programs are running, which may be long before they have recovered their data.
    pub(super) async fn wait_until_started(&self) {
        let Some(agent) = self.agent() else { return };
        while let Ok(false) = agent.call(MemberRequest::HasStarted).await {
            tokio::time::sleep(START_POLL).await;
        }
    }

    /// Whether the server is a container that podman has yet to start.
    pub(super) async fn is_container_starting(&self) -> bool {
        let Some(agent) = self.agent() else { return false };
        // A container runs as a systemd service, so there is no need to ask about any other server.
        matches!(self.kind(), ServerKind::Units(_))
            && agent.call(MemberRequest::AwaitsContainer).await.unwrap_or(false)
    }

    /// Returns what the server consists of. The agent only sends an event for services or for a missing server, so
    /// silence means ordinary processes. The answer is therefore only reliable once the cluster has worked for a while.
    pub(super) fn kind(&self) -> ServerKind {
        match &self.state().profile.kind {
            ServerKind::Unknown => ServerKind::Processes,
            kind => kind.clone(),
        }
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.state().is_damaged
    }

    fn no_server_error(&self) -> Error {
        Error::new(ErrorKind::NotRunning, format!("no server runs on {}", self.label))
    }
}

impl Servers {
    /// Prepares to run a server on each of the `member_vms`. No agent starts until [`Servers::resume`] or the action
    /// `StartAfterBoot`.
    pub(super) fn new(
        fork: &Cluster,
        member_vms: &[Vm],
        rules: ServerRules,
        history: &History,
    ) -> Self {
        let other_vms: Vec<_> = fork
            .iter()
            .filter(|other| member_vms.iter().all(|vm| vm.name() != other.name()))
            .collect();

        let mut members = Vec::new();
        let mut addresses = Vec::new();
        for (index, vm) in member_vms.iter().chain(&other_vms).enumerate() {
            let profile = rules.profiles.get(index).cloned().unwrap_or_default();
            members.push(ServerMember {
                label: vm.label().into(),
                agent: watch::Sender::new(None),
                state: Arc::new(Mutex::new(ServerState::new(profile, history.clone()))),
            });
            addresses.push(vm.address().to_string());
        }
        let non_members = members.split_off(member_vms.len());

        // Every VM gets a variable for its address, but the two lists only contain the members.
        let mut variables = BTreeMap::new();
        for vm in fork.vms() {
            variables.insert(variables::of_vm(vm.label(), "ADDRESS"), vm.address().to_string());
        }
        let member_labels: Vec<_> = member_vms.iter().map(Vm::label).collect();
        variables.insert(variables::VMS.to_owned(), member_labels.join(" "));
        variables.insert(env::GUEST_ADDRESSES.to_owned(), addresses[..member_vms.len()].join(" "));

        Self {
            members,
            non_members,
            addresses,
            rules: Arc::new(rules),
            variables,
            clock: OnceLock::new(),
            has_trouble: watch::Sender::new(false),
        }
    }

    /// Returns the members, followed by the other VMs. A VM's *index* is its position in this sequence.
    pub(super) fn all(&self) -> impl Iterator<Item = &ServerMember> {
        self.members.iter().chain(&self.non_members)
    }

    /// Defines a shell command that `client.sh` can run by name. It is passed in a variable, because a user's
    /// `pgrep -f` would match it among a process's arguments.
    pub(super) fn define(&mut self, name: &str, command: &str) {
        self.variables.insert(format!("_fleetbox_{name}"), command.to_owned());
    }

    pub(super) fn has_trouble(&self) -> bool {
        *self.has_trouble.borrow()
    }

    /// Adds the end of the output of each server that has had trouble to the history.
    pub(super) fn log_output_tail(&self) {
        for member in self.all() {
            member.state().log_output_tail(&member.label);
        }
    }

    pub(super) async fn wait_for_trouble(&self) {
        drop(self.has_trouble.subscribe().wait_for(|has_trouble| *has_trouble).await);
    }

    /// Sends the action to each member that is on. Errors are ignored, because the health check reports a guest that
    /// does not answer.
    pub(super) async fn call_all(&self, action: ServerCall) {
        let agents = self.members.iter().filter_map(ServerMember::agent);
        let answers = join_all(
            agents.map(async |agent| agent.request(MemberRequest::ToServer { action }).await),
        );
        drop(tokio::time::timeout(CALL_ALL_TIMEOUT, answers).await);
    }

    /// Asks each member's agent to report an exit if any of its server's programs is missing.
    pub(super) async fn check_programs_running(&self) {
        let check_member = async |member: &ServerMember| {
            let Some(agent) = member.agent() else { return };
            let request = MemberRequest::ToServer { action: ServerCall::RequireWhole };
            // Without an answer, a missing program would go unnoticed, so the run must not pass.
            if let Err(error) = answer_within(AGENT_TIMEOUT, agent.call::<()>(request)).await {
                let message =
                    format!("the server on {} could not be checked: {error}", member.label);
                member.state().log_trouble(&member.label, ServerTrouble::AgentLost(message));
                self.has_trouble.send_replace(true);
            }
        };
        join_all(self.members.iter().map(check_member)).await;
    }

    /// Returns what this run has learned about each member's server.
    pub(super) async fn profiles(&self) -> Result<Vec<ServerProfile>> {
        let profile = async |member: &ServerMember| {
            let agent = member.agent().ok_or_else(|| member.no_server_error())?;
            Ok(ServerProfile {
                kind: member.kind(),
                programs: agent.call(MemberRequest::ListPrograms).await?,
            })
        };
        answer_within(AGENT_TIMEOUT, try_join_all(self.members.iter().map(profile))).await
    }

    /// Finds a VM by its label, including a VM without a server.
    pub(super) fn member(&self, label: &str) -> Option<&ServerMember> {
        self.all().find(|member| *member.label == *label)
    }

    pub(super) fn output_of(&self, label: &str) -> String {
        self.member(label).map_or_default(|member| member.state().output.clone())
    }

    /// Prepares the agents for a snapshot, after which they wait for a new connection in each fork.
    pub(super) async fn park(&self) -> Result<Vec<ParkedServer>> {
        let park = async |member: &ServerMember| {
            let agent = member.agent().ok_or_else(|| member.no_server_error())?;
            let machine_id = agent.call(MemberRequest::Park).await?;
            Ok(ParkedServer { machine_id, output: member.state().output.clone() })
        };
        answer_within(AGENT_TIMEOUT, try_join_all(self.all().map(park))).await
    }

    /// Reconnects to the parked agents in a fork, whose servers are already running.
    pub(super) async fn resume(&self, fork: &Cluster, parked: &[ParkedServer]) -> Result<()> {
        let resume = async |(index, member): (usize, &ServerMember)| {
            member.state().output.clone_from(&parked[index].output);
            member.state().machine_id.clone_from(&parked[index].machine_id);
            self.connect(member, index, &fork.vm(&member.label)?, true).await
        };
        answer_within(AGENT_TIMEOUT, try_join_all(self.all().enumerate().map(resume))).await?;

        // The VMs were restored one after another, so clocks that continue from the snapshot's time now differ.
        let agents: Vec<_> = self.all().filter_map(ServerMember::agent).collect();
        if keeps_snapshot_time(fork)
            && let Some(clock) = answer_within(AGENT_TIMEOUT, ForkClock::align(&agents)).await?
        {
            self.clock.get_or_init(|| clock);
        }
        Ok(())
    }

    /// Starts an agent and the server in the VM, or reconnects to a parked agent.
    async fn connect(
        &self,
        member: &ServerMember,
        index: usize,
        vm: &Vm,
        is_parked: bool,
    ) -> Result<()> {
        let label = Arc::clone(&member.label);
        let state = Arc::clone(&member.state);
        let rules = Arc::clone(&self.rules);
        let has_trouble = self.has_trouble.clone();
        let power_cuts_at_connect = member.state().power_cuts;
        let on_event = move |event| {
            let mut state = unpoisoned(&state);
            // A power cut breaks the connection, possibly after a new agent has taken over. Comparing the counts shows
            // whether this agent's VM has lost power since it connected, in which case the break is expected.
            let has_lost_power = state.power_cuts != power_cuts_at_connect;
            let is_expected = has_lost_power && matches!(event, MemberEvent::Broken(_));
            if let Some(trouble) = state.handle_event(&label, event, &rules.allowed_health)
                && !is_expected
            {
                state.log_trouble(&label, trouble);
                has_trouble.send_replace(true);
            }
        };
        let agent = MemberAgent::start(vm, is_parked, on_event).await?;

        // A boot takes its time from the host. Set the clock back to the cluster's time before the server starts.
        if let Some(clock) = self.clock.get() {
            clock.apply_to(&agent).await?;
        }

        member.state().add_note(if is_parked { "forked" } else { "started" });
        agent.call::<()>(self.first_request(member, index, vm, is_parked)).await?;
        // Only now does `ServerMember::agent` return the new agent, so no other request can precede its configuration.
        member.state().is_on = true;
        member.agent.send_replace(Some(Arc::new(agent)));
        Ok(())
    }

    /// Builds the request that configures a new agent, or resumes a parked one.
    fn first_request(
        &self,
        member: &ServerMember,
        index: usize,
        vm: &Vm,
        is_parked: bool,
    ) -> MemberRequest {
        // A guest of the fake backend shares the host's network, clock and services, and must leave them alone.
        let is_real_guest = vm.has_capability(|can| can.guest);
        let state = member.state();

        let is_member = index < self.members.len();
        let server = is_member.then(|| self.server_settings(&state, is_real_guest));
        // `before_jump` is a script that stops the guest's time service, which would undo a planned clock jump.
        let will_jump = is_real_guest && self.rules.will_move_clocks;
        let before_jump = will_jump.then(|| guest::faults::BEFORE_JUMP.code());
        if is_parked {
            return MemberRequest::Resume { before_jump, server };
        }

        let mut variables = self.variables.clone();
        variables.insert(env::GUEST_MEMBER.to_owned(), vm.label().to_owned());
        variables.insert(env::GUEST_NUMBER.to_owned(), (index + 1).to_string());
        variables.insert(env::GUEST_ADDRESS.to_owned(), vm.address().to_string());

        let mut scripts = BTreeMap::from([("client", guest::cluster::CLIENT.code())]);
        if is_real_guest {
            scripts.insert("in_container", guest::cluster::IN_CONTAINER.code());
        }

        MemberRequest::Configure {
            variables,
            scripts,
            // A server may identify itself by the machine ID, so the agent restores the ID from before the fork.
            machine_id: state.machine_id.clone(),
            // The agent sends test packets to these addresses, to observe network faults.
            addresses: if is_real_guest { self.addresses.clone() } else { Vec::new() },
            before_jump,
            server,
        }
    }

    fn server_settings(&self, state: &ServerState, is_real_guest: bool) -> ServerSettings {
        let units = match &state.profile.kind {
            ServerKind::Units(units) => units.clone(),
            _ => Vec::new(),
        };
        ServerSettings {
            start: self.rules.start.clone(),
            units,
            programs: state.profile.programs.clone(),
            allowed_exits: self.rules.allowed_exits.clone(),
            may_be_upgraded: self.rules.may_be_upgraded,
            has_booted: state.power_cuts > 0,
            is_real_guest,
        }
    }

    async fn apply_action(&self, vm: &Vm, action: ServerAction) -> Result<()> {
        let found = self.all().enumerate().find(|(_, member)| *member.label == *vm.label());
        // A VM that the user's workload has added to the cluster has no agent.
        let Some((index, member)) = found else { return Ok(()) };

        let (action, note) = match action {
            ServerAction::Kill => (ServerCall::Kill, "killed"),
            ServerAction::Restart => (ServerCall::Start, "started"),
            ServerAction::Pause => (ServerCall::Pause, "paused"),
            ServerAction::Resume => (ServerCall::Resume, "resumed"),
            // A boot leaves no parked agent, so this starts a new one, which starts the server.
            ServerAction::StartAfterBoot => return self.connect(member, index, vm, false).await,
            ServerAction::ExpectPowerCut => {
                // The connection stays open, so that operations can be acknowledged right up to the cut.
                let mut state = member.state();
                state.power_cuts += 1;
                state.is_on = false;
                state.add_note("power cut");
                return Ok(());
            }
        };

        let has_server = index < self.members.len() && member.kind() != ServerKind::Nothing;
        if !has_server {
            return Err(member.no_server_error());
        }
        let agent = member.agent().ok_or_else(|| member.no_server_error())?;
        agent.call::<()>(MemberRequest::ToServer { action }).await?;
        member.state().add_note(note);
        Ok(())
    }
}

impl PlanServers for Servers {
    fn act(&self, vm: Vm, action: ServerAction) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            answer_within(AGENT_TIMEOUT, self.apply_action(&vm, action))
                .await
                .map_err(|e| vm.label_error(e))
        })
    }
}
