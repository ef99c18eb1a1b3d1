//! The servers of one run: starts, kills and restarts them, keeps their output, and notices when one exits by itself.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;

use super::agent::{MemberAgent, MemberEvent, MemberRequest};
use crate::api::cluster::{Cluster, PlanServers, ServerAction};
use crate::api::vm::Vm;
use crate::base::env::{self, variables};
use crate::base::erased::join::join_all;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::untrusted::console::harmless;
use crate::guest;

const AGENT_TIMEOUT: Duration = Duration::from_mins(2);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
const OUTPUT_BYTES_KEPT: usize = 256 << 10;
const OUTPUT_BYTES_IN_MESSAGE: usize = 1000;
const UNITS_MAX: usize = 64;

#[derive(Clone)]
pub(super) enum ServerTrouble {
    Crashed(String),
    /// The shell cannot find or execute the server, which is a mistake in the test.
    CannotRun(String),
    AgentLost(String),
}

impl ServerTrouble {
    pub(super) fn start_error(why: &str) -> Error {
        let hint =
            "the command runs in each VM, also after a power cut, when /tmp and /run are empty";
        Error::refused("the start command does not start a server", hint).detail(why)
    }
}

/// What the start command leaves running in a member.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) enum ServerShape {
    #[default]
    Unknown,
    Nothing,
    Processes,
    Units(Vec<String>),
}

#[derive(Default)]
struct ServerState {
    shape: ServerShape,
    output: String,
    power_cuts: usize,
    is_on: bool,
    /// A server with damaged files may exit, or refuse to start.
    is_damaged: bool,
}

pub(super) struct ServerMember {
    pub label: Arc<str>,
    agent: Mutex<Option<Arc<MemberAgent>>>,
    state: Arc<Mutex<ServerState>>,
}

pub(super) struct Servers {
    pub members: Vec<ServerMember>,
    start: String,
    variables: BTreeMap<String, String>,
    /// The first one.
    trouble: watch::Sender<Option<ServerTrouble>>,
}

impl ServerMember {
    /// `None` while the member is powered off.
    pub(super) fn agent(&self) -> Option<Arc<MemberAgent>> {
        unpoisoned(&self.agent).clone().filter(|_| unpoisoned(&self.state).is_on)
    }

    /// Only reliable once the cluster has worked for a while.
    pub(super) fn shape(&self) -> ServerShape {
        match &unpoisoned(&self.state).shape {
            ServerShape::Unknown => ServerShape::Processes,
            shape => shape.clone(),
        }
    }

    pub(super) fn is_damaged(&self) -> bool {
        unpoisoned(&self.state).is_damaged
    }

    pub(super) fn note_damage(&self, what: &str) {
        let mut state = unpoisoned(&self.state);
        state.is_damaged = true;
        state.add_output(&format!("[fleetbox: {what}]\n"));
    }

    pub(super) fn last_words(&self) -> String {
        unpoisoned(&self.state).last_words()
    }
}

impl Servers {
    /// `shapes` are those of an earlier run, if there was one.
    pub(super) fn new(fork: &Cluster, vms: &[Vm], start: &str, shapes: &[ServerShape]) -> Self {
        let mut members = Vec::new();
        for (place, vm) in vms.iter().enumerate() {
            let state = ServerState {
                shape: shapes.get(place).cloned().unwrap_or_default(),
                ..ServerState::default()
            };
            members.push(ServerMember {
                label: vm.label().into(),
                agent: Mutex::default(),
                state: Arc::new(Mutex::new(state)),
            });
        }
        let address = |vm: &Vm| vm.address().to_string();
        let mut variables: BTreeMap<_, _> =
            fork.iter().map(|vm| (variables::of_vm(vm.label(), "ADDRESS"), address(&vm))).collect();
        variables.insert(
            variables::VMS.to_owned(),
            vms.iter().map(Vm::label).collect::<Vec<_>>().join(" "),
        );
        variables.insert(
            env::GUEST_ADDRESSES.to_owned(),
            vms.iter().map(address).collect::<Vec<_>>().join(" "),
        );
        Self { members, start: start.to_owned(), variables, trouble: watch::Sender::new(None) }
    }

    /// Makes a command known to `client.sh`.
    pub(super) fn define(&mut self, name: &str, line: &str) {
        self.variables.insert(format!("_fleetbox_{name}"), line.to_owned());
    }

    pub(super) fn trouble(&self) -> Option<ServerTrouble> {
        self.trouble.borrow().clone()
    }

    pub(super) async fn until_trouble(&self) {
        drop(self.trouble.subscribe().wait_for(Option::is_some).await);
    }

    /// Fetches the latest output and exits. The health check reports a guest that does not answer.
    pub(super) async fn flush(&self) {
        let agents = self.members.iter().filter_map(ServerMember::agent);
        let flushed = join_all(agents.map(async |agent| agent.ask(MemberRequest::Flush).await));
        drop(tokio::time::timeout(FLUSH_TIMEOUT, flushed).await);
    }

    pub(super) fn member(&self, label: &str) -> Option<&ServerMember> {
        self.members.iter().find(|member| *member.label == *label)
    }

    pub(super) fn output_of(&self, label: &str) -> String {
        self.member(label)
            .map(|member| unpoisoned(&member.state).output.clone())
            .unwrap_or_default()
    }

    async fn launch(&self, place: usize, vm: &Vm) -> Result<()> {
        let member = &self.members[place];
        let label = Arc::clone(&member.label);
        let state = Arc::clone(&member.state);
        let troubles = self.trouble.clone();
        let power_cuts = unpoisoned(&state).power_cuts;
        let on_event = move |event| {
            let mut state = unpoisoned(&state);
            let is_expected =
                state.power_cuts != power_cuts && matches!(event, MemberEvent::Broken(_));
            match state.handle(&label, event).filter(|_| !is_expected) {
                Some(ServerTrouble::Crashed(_)) if state.is_damaged => {
                    state.add_output("[fleetbox: the damaged server has exited]\n");
                }
                Some(trouble) => troubles.send_modify(|first| _ = first.get_or_insert(trouble)),
                None => {}
            }
        };
        let agent = MemberAgent::start(vm, on_event).await?;
        let mut variables = self.variables.clone();
        variables.insert(env::GUEST_MEMBER.to_owned(), vm.label().to_owned());
        variables.insert(env::GUEST_NUMBER.to_owned(), (place + 1).to_string());
        variables.insert(env::GUEST_ADDRESS.to_owned(), vm.address().to_string());
        let units = if let ServerShape::Units(units) = member.shape() { units } else { Vec::new() };
        let script = guest::cluster::CLIENT.code();
        agent
            .ask(MemberRequest::Configure { variables, start: self.start.clone(), units, script })
            .await?;
        *unpoisoned(&member.agent) = Some(Arc::new(agent));
        unpoisoned(&member.state).is_on = true;
        Ok(())
    }

    async fn carry_out(&self, vm: &Vm, action: ServerAction) -> Result<()> {
        let no_process =
            || Error::new(ErrorKind::NotRunning, format!("no server runs on {}", vm.label()));
        let Some(place) = self.members.iter().position(|member| *member.label == *vm.label())
        else {
            let is_power =
                matches!(action, ServerAction::ExpectPowerCut | ServerAction::StartAfterBoot);
            return if is_power { Ok(()) } else { Err(no_process()) };
        };
        let member = &self.members[place];
        let request = match action {
            ServerAction::Kill => {
                unpoisoned(&member.state).add_output("[fleetbox: killed]\n");
                MemberRequest::Kill
            }
            ServerAction::Restart => MemberRequest::Start,
            ServerAction::Pause => MemberRequest::Pause,
            ServerAction::Resume => MemberRequest::Resume,
            ServerAction::StartAfterBoot => return self.launch(place, vm).await,
            ServerAction::ExpectPowerCut => {
                // The agent is left running, so that operations are acknowledged right up to the cut.
                let mut state = unpoisoned(&member.state);
                state.power_cuts += 1;
                state.is_on = false;
                state.add_output("[fleetbox: power cut]\n");
                return Ok(());
            }
        };
        let answer = member.agent().ok_or_else(no_process)?.ask(request).await?;
        if answer.code == Some(0) || member.is_damaged() { Ok(()) } else { Err(no_process()) }
    }
}

impl PlanServers for Servers {
    fn act(&self, vm: Vm, action: ServerAction) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let done = tokio::time::timeout(AGENT_TIMEOUT, self.carry_out(&vm, action)).await;
            let late = |_| {
                Err(Error::new(
                    ErrorKind::TimedOut,
                    "the fault test's agent in the guest does not respond",
                ))
            };
            done.unwrap_or_else(late).map_err(|e| vm.mine(e))
        })
    }
}

impl ServerState {
    fn handle(&mut self, label: &str, event: MemberEvent) -> Option<ServerTrouble> {
        match event {
            MemberEvent::Ready(()) | MemberEvent::Answer(_) => {}
            MemberEvent::Log(text) => {
                self.add_output(&harmless(tail(&text, OUTPUT_BYTES_KEPT).as_bytes()));
            }
            MemberEvent::Units(units) => {
                self.shape = ServerShape::Units(units.into_iter().take(UNITS_MAX).collect());
            }
            MemberEvent::Exited(0)
                if matches!(self.shape, ServerShape::Unknown | ServerShape::Nothing) =>
            {
                self.shape = ServerShape::Nothing;
            }
            MemberEvent::Exited(code) => {
                let how = if code > 128 {
                    format!("died of signal {}", code - 128)
                } else {
                    format!("exited with code {code}")
                };
                let why = format!("the server on {label} {how}{}", self.last_words());
                return Some(if matches!(code, 126 | 127) {
                    ServerTrouble::CannotRun(why)
                } else {
                    ServerTrouble::Crashed(why)
                });
            }
            MemberEvent::UnitEnded(unit) => {
                return Some(ServerTrouble::Crashed(format!(
                    "the main process of {:.200} on {label} exited",
                    harmless(unit.as_bytes())
                )));
            }
            MemberEvent::Broken(why) => {
                return Some(ServerTrouble::AgentLost(format!(
                    "contact with {label} was lost: {:.2000}",
                    harmless(why.as_bytes())
                )));
            }
        }
        None
    }

    fn add_output(&mut self, text: &str) {
        self.output.push_str(text);
        let excess = self.output.len() - tail(&self.output, OUTPUT_BYTES_KEPT).len();
        self.output.drain(..excess);
    }

    /// Continues a sentence about the server.
    fn last_words(&self) -> String {
        match tail(&self.output, OUTPUT_BYTES_IN_MESSAGE).trim() {
            "" => String::new(),
            words => format!("; its output ends with:\n{words}"),
        }
    }
}

fn tail(text: &str, bytes: usize) -> &str {
    &text[text.ceil_char_boundary(text.len().saturating_sub(bytes))..]
}
