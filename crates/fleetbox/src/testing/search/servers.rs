//! The servers of one run: starts an agent in each VM, has it kill and restart the server, and logs its troubles.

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

/// How the servers of a run are started and judged.
pub(super) struct ServerRules {
    pub start: String,
    pub allowed_exits: Vec<u8>,
    pub allowed_health: AllowedHealth,
    /// One for each member, unless this is the first run.
    pub profiles: Vec<ServerProfile>,
    pub will_move_clocks: bool,
    /// A step of the plan may replace the programs.
    pub may_be_upgraded: bool,
}

pub(super) struct ParkedServer {
    machine_id: String,
    output: String,
}

/// A VM and its agent.
pub(super) struct ServerMember {
    pub label: Arc<str>,
    agent: watch::Sender<Option<Arc<MemberAgent>>>,
    state: Arc<Mutex<ServerState>>,
}

pub(super) struct Servers {
    pub members: Vec<ServerMember>,
    /// The other VMs. Their agents only observe the faults.
    non_members: Vec<ServerMember>,
    /// In the order of [`Servers::all`].
    addresses: Vec<String>,
    rules: Arc<ServerRules>,
    variables: BTreeMap<String, String>,
    /// Only a fork that stays in the past has a time of its own.
    clock: OnceLock<ForkClock>,
    /// The run's log says which.
    has_trouble: watch::Sender<bool>,
}

impl ServerMember {
    pub(super) fn state(&self) -> MutexGuard<'_, ServerState> {
        unpoisoned(&self.state)
    }

    /// `None` while the member is powered off.
    pub(super) fn agent(&self) -> Option<Arc<MemberAgent>> {
        let agent = self.agent.borrow().clone();
        agent.filter(|_| self.state().is_on)
    }

    /// Returns when the member has booted again. Its old agent may never answer.
    pub(super) async fn wait_for_new_agent(&self) {
        drop(self.agent.subscribe().changed().await);
    }

    /// Returns as soon as the server's programs run, which may be long before they have recovered.
    pub(super) async fn wait_until_started(&self) {
        let Some(agent) = self.agent() else { return };
        while let Ok(false) = agent.call(MemberRequest::HasStarted).await {
            tokio::time::sleep(START_POLL).await;
        }
    }

    pub(super) async fn is_container_starting(&self) -> bool {
        let Some(agent) = self.agent() else { return false };
        matches!(self.kind(), ServerKind::Units(_))
            && agent.call(MemberRequest::AwaitsContainer).await.unwrap_or(false)
    }

    /// Only reliable once the cluster has worked for a while.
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
    pub(super) fn new(fork: &Cluster, vms: &[Vm], rules: ServerRules, history: &History) -> Self {
        let others: Vec<_> =
            fork.iter().filter(|other| vms.iter().all(|vm| vm.name() != other.name())).collect();
        let mut members = Vec::new();
        for (place, vm) in vms.iter().chain(&others).enumerate() {
            let profile = rules.profiles.get(place).cloned().unwrap_or_default();
            members.push(ServerMember {
                label: vm.label().into(),
                agent: watch::Sender::new(None),
                state: Arc::new(Mutex::new(ServerState::new(profile, history.clone()))),
            });
        }
        let non_members = members.split_off(vms.len());

        let address = |vm: &Vm| vm.address().to_string();
        let addresses: Vec<_> = vms.iter().chain(&others).map(address).collect();
        let mut variables: BTreeMap<_, _> =
            fork.iter().map(|vm| (variables::of_vm(vm.label(), "ADDRESS"), address(&vm))).collect();
        variables.insert(
            variables::VMS.to_owned(),
            vms.iter().map(Vm::label).collect::<Vec<_>>().join(" "),
        );
        variables.insert(env::GUEST_ADDRESSES.to_owned(), addresses[..vms.len()].join(" "));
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

    /// The members, and then the other VMs.
    pub(super) fn all(&self) -> impl Iterator<Item = &ServerMember> {
        self.members.iter().chain(&self.non_members)
    }

    /// Makes a command known to `client.sh`.
    pub(super) fn define(&mut self, name: &str, line: &str) {
        self.variables.insert(format!("_fleetbox_{name}"), line.to_owned());
    }

    pub(super) fn has_trouble(&self) -> bool {
        *self.has_trouble.borrow()
    }

    pub(super) fn log_output_tail(&self) {
        self.all().for_each(|member| member.state().log_output_tail(&member.label));
    }

    pub(super) async fn wait_for_trouble(&self) {
        drop(self.has_trouble.subscribe().wait_for(|has_trouble| *has_trouble).await);
    }

    /// Makes the call in each member that is on. The health check reports a guest that does not answer.
    pub(super) async fn call_all(&self, action: ServerCall) {
        let agents = self.members.iter().filter_map(ServerMember::agent);
        let called = join_all(
            agents.map(async |agent| agent.request(MemberRequest::ToServer { action }).await),
        );
        drop(tokio::time::timeout(CALL_ALL_TIMEOUT, called).await);
    }

    /// Has each member report the programs that its server has lost. Without an answer, that is unknown.
    pub(super) async fn check_programs_running(&self) {
        let request = async |member: &ServerMember| {
            let Some(agent) = member.agent() else { return };
            let request = MemberRequest::ToServer { action: ServerCall::RequireWhole };
            if let Err(error) = answer_within(AGENT_TIMEOUT, agent.call::<()>(request)).await {
                let why = format!("the server on {} could not be checked: {error}", member.label);
                member.state().log_trouble(&member.label, ServerTrouble::AgentLost(why));
                self.has_trouble.send_replace(true);
            }
        };
        join_all(self.members.iter().map(request)).await;
    }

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

    pub(super) fn member(&self, label: &str) -> Option<&ServerMember> {
        self.all().find(|member| *member.label == *label)
    }

    pub(super) fn output_of(&self, label: &str) -> String {
        self.member(label).map_or_default(|member| member.state().output.clone())
    }

    /// Prepares the agents for a snapshot.
    pub(super) async fn park(&self) -> Result<Vec<ParkedServer>> {
        let park = async |member: &ServerMember| {
            let agent = member.agent().ok_or_else(|| member.no_server_error())?;
            let machine_id = agent.call(MemberRequest::Park).await?;
            Ok(ParkedServer { machine_id, output: member.state().output.clone() })
        };
        answer_within(AGENT_TIMEOUT, try_join_all(self.all().map(park))).await
    }

    /// Connects to the agents in a fork of that snapshot.
    pub(super) async fn resume(&self, fork: &Cluster, parked: &[ParkedServer]) -> Result<()> {
        let resume = async |(place, member): (usize, &ServerMember)| {
            member.state().output.clone_from(&parked[place].output);
            member.state().machine_id.clone_from(&parked[place].machine_id);
            self.connect(member, place, &fork.vm(&member.label)?, true).await
        };
        answer_within(AGENT_TIMEOUT, try_join_all(self.all().enumerate().map(resume))).await?;
        let agents: Vec<_> = self.all().filter_map(ServerMember::agent).collect();
        if keeps_snapshot_time(fork)
            && let Some(clock) = answer_within(AGENT_TIMEOUT, ForkClock::align(&agents)).await?
        {
            self.clock.get_or_init(|| clock);
        }
        Ok(())
    }

    async fn connect(
        &self,
        member: &ServerMember,
        place: usize,
        vm: &Vm,
        is_parked: bool,
    ) -> Result<()> {
        let label = Arc::clone(&member.label);
        let state = Arc::clone(&member.state);
        let rules = Arc::clone(&self.rules);
        let has_trouble = self.has_trouble.clone();
        let power_cuts = member.state().power_cuts;
        let on_event = move |event| {
            let mut state = unpoisoned(&state);
            let is_expected =
                state.power_cuts != power_cuts && matches!(event, MemberEvent::Broken(_));
            if let Some(trouble) =
                state.handle_event(&label, event, &rules.allowed_health).filter(|_| !is_expected)
            {
                state.log_trouble(&label, trouble);
                has_trouble.send_replace(true);
            }
        };
        let agent = MemberAgent::start(vm, is_parked, on_event).await?;
        if let Some(clock) = self.clock.get() {
            clock.apply_to(&agent).await?;
        }
        member.state().add_note(if is_parked { "forked" } else { "started" });
        agent.call::<()>(self.configuration(member, place, vm, is_parked)).await?;
        member.state().is_on = true;
        member.agent.send_replace(Some(Arc::new(agent)));
        Ok(())
    }

    fn configuration(
        &self,
        member: &ServerMember,
        place: usize,
        vm: &Vm,
        is_parked: bool,
    ) -> MemberRequest {
        let mut variables = self.variables.clone();
        variables.insert(env::GUEST_MEMBER.to_owned(), vm.label().to_owned());
        variables.insert(env::GUEST_NUMBER.to_owned(), (place + 1).to_string());
        variables.insert(env::GUEST_ADDRESS.to_owned(), vm.address().to_string());
        // A fake guest has the host's network, clock and services.
        let is_real_guest = vm.is_able(|can| can.guest);
        let state = member.state();
        let server = (place < self.members.len()).then(|| ServerSettings {
            start: self.rules.start.clone(),
            units: if let ServerKind::Units(units) = &state.profile.kind {
                units.clone()
            } else {
                Vec::new()
            },
            programs: state.profile.programs.clone(),
            allowed_exits: self.rules.allowed_exits.clone(),
            may_be_upgraded: self.rules.may_be_upgraded,
            has_booted: state.power_cuts > 0,
            is_real_guest,
        });
        let will_jump = is_real_guest && self.rules.will_move_clocks;
        let before_jump = will_jump.then(|| guest::faults::BEFORE_JUMP.code());
        if is_parked {
            return MemberRequest::Resume { before_jump, server };
        }
        let mut scripts = BTreeMap::from([("client", guest::cluster::CLIENT.code())]);
        if is_real_guest {
            scripts.insert("in_container", guest::cluster::IN_CONTAINER.code());
        }
        MemberRequest::Configure {
            variables,
            scripts,
            machine_id: state.machine_id.clone(),
            addresses: if is_real_guest { self.addresses.clone() } else { Vec::new() },
            before_jump,
            server,
        }
    }

    async fn apply_action(&self, vm: &Vm, action: ServerAction) -> Result<()> {
        let found = self.all().enumerate().find(|(_, member)| *member.label == *vm.label());
        // A workload has added this VM.
        let Some((place, member)) = found else { return Ok(()) };
        let (action, note) = match action {
            ServerAction::Kill => (ServerCall::Kill, "killed"),
            ServerAction::Restart => (ServerCall::Start, "started"),
            ServerAction::Pause => (ServerCall::Pause, "paused"),
            ServerAction::Resume => (ServerCall::Resume, "resumed"),
            ServerAction::StartAfterBoot => return self.connect(member, place, vm, false).await,
            ServerAction::ExpectPowerCut => {
                // The agent is left running, so that operations are acknowledged right up to the cut.
                let mut state = member.state();
                state.power_cuts += 1;
                state.is_on = false;
                state.add_note("power cut");
                return Ok(());
            }
        };
        let has_server = place < self.members.len() && member.kind() != ServerKind::Nothing;
        let agent =
            member.agent().filter(|_| has_server).ok_or_else(|| member.no_server_error())?;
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
                .map_err(|e| vm.mine(e))
        })
    }
}
