//! The connection to `guest/cluster/agent.py` in one member. All of its clients share one channel.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use super::replies::{MemberAnswer, parse_reply};
use crate::api::cluster::ClockMover;
use crate::api::vm::Vm;
use crate::base::erased::{json, task};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::untrusted::console::harmless;
use crate::guest;
use crate::ssh::Command;
use crate::ssh::channel::{MessageReader, ProgramChannel, invalid_message, program_ended};

const AGENT_NAME: &str = "the fault test's agent";
/// JSON takes up to six bytes for each byte of a command's 4 MiB of output.
const LINE_BYTES_MAX: usize = 25 << 20;
/// For the answers of the agent itself.
const RESULT_BYTES_MAX: usize = 256 << 10;
/// Where `guest/cluster/parking.py` waits.
const RUN_DIR: &str = "/run/fleetbox-cluster";

/// All connections share this, because a client in a snapshot may still owe a reply to an earlier connection.
static NEXT_ID: AtomicU64 = AtomicU64::new(1);

#[derive(Serialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub(super) enum MemberRequest {
    /// Also starts the server, if there is one.
    Configure {
        variables: BTreeMap<String, String>,
        scripts: BTreeMap<&'static str, String>,
        /// The ID that the server has known before its VM was forked, or nothing.
        machine_id: String,
        /// Of all VMs, for their beacons.
        addresses: Vec<String>,
        /// The script that stops the time service, if clocks will jump.
        before_jump: Option<String>,
        server: Option<ServerSettings>,
    },
    /// Prepares the agent for a snapshot, and returns the machine ID. It keeps later events for the next connection.
    Park,
    /// Takes the place of `Configure` in a fork of that snapshot.
    Resume {
        before_jump: Option<String>,
        server: Option<ServerSettings>,
    },
    /// Whether the server's programs are running.
    HasStarted,
    /// Whether the server is a container that podman has yet to start.
    AwaitsContainer,
    SendLines {
        client: usize,
        lines: String,
    },
    ToServer {
        action: ServerCall,
    },
    /// A fault begins or ends that may make the server miss its watchdog's deadline.
    NoteStall {
        is_stalled: bool,
    },
    /// Lists the programs that have been running since [`ServerCall::MarkProcesses`].
    ListPrograms,
    Observe {
        beacon: usize,
        wants_echo: bool,
    },
    /// Returns the wall clock, in seconds since 1970.
    ReadClock,
    MoveClock {
        seconds: f64,
    },
    /// `line` is the input of `client.sh`.
    Run {
        client: usize,
        line: String,
    },
    Cancel,
}

/// The methods of `guest/cluster/server.py`.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ServerCall {
    Start,
    Kill,
    Pause,
    Resume,
    /// Sends the pending events.
    Tick,
    MarkProcesses,
    /// Reports a program that should be running, but is not.
    RequireWhole,
}

#[derive(Serialize)]
pub(super) struct ServerSettings {
    pub start: String,
    pub units: Vec<String>,
    /// The answer to [`MemberRequest::ListPrograms`] in the run without faults.
    pub programs: Vec<Value>,
    pub allowed_exits: Vec<u8>,
    pub may_be_upgraded: bool,
    pub has_booted: bool,
    pub is_real_guest: bool,
}

#[derive(Deserialize)]
pub(super) struct ServerExit {
    /// As a shell reports it, if it is known.
    pub code: Option<i32>,
    /// Empty for the start command as a whole.
    pub process: String,
    pub cause: ExitCause,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ExitCause {
    Crash,
    /// A fatal signal has ended some other process of the server.
    Worker,
    /// One of several workers has ended with an error, as those of PostgreSQL do when they lose a connection.
    OneOfWorkers,
    /// One of several programs has ended without an error.
    Orderly,
    Allowed,
    /// A fault has made a watchdog end it.
    Fault,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum MemberEvent {
    Ready(()),
    Answer(MemberAnswer),
    /// Whole lines from a long-lived client.
    Replies(String),
    /// What such a client has done against its protocol.
    BadClient(String),
    Log(String),
    /// The server consists of these systemd services.
    Units(Vec<String>),
    Exited(ServerExit),
    /// The agent or its connection has failed.
    Broken(String),
}

#[derive(Default)]
struct OpenRequests {
    answers: BTreeMap<u64, oneshot::Sender<MemberAnswer>>,
    is_closed: bool,
}

pub(super) struct MemberAgent {
    lines: mpsc::UnboundedSender<String>,
    open: Arc<Mutex<OpenRequests>>,
    task: JoinHandle<()>,
}

impl MemberAgent {
    /// The caller sets the timeout.
    pub(super) async fn start(
        vm: &Vm,
        is_parked: bool,
        on_event: impl Fn(MemberEvent) + Send + Sync + 'static,
    ) -> Result<Self> {
        let mut command = if is_parked {
            Command::handover(vm.session(), RUN_DIR)
        } else {
            // The server and the clients inherit its login, so it takes the same way as the user's commands.
            vm.python(&guest::cluster::AGENT)
        };
        let mut channel = ProgramChannel::open(&mut command, AGENT_NAME, LINE_BYTES_MAX).await?;
        channel.messages.receive::<MemberEvent>().await.map_err(|e| {
            e.hint("the guest needs sudo, and Python 3.6 or later with its standard library")
        })?;

        let (lines, mut unsent) = mpsc::unbounded_channel::<String>();
        let open = Arc::<Mutex<OpenRequests>>::default();
        let requests = Arc::clone(&open);
        let task = task::spawn(async move {
            // Otherwise the task would only capture the two directions, and the program would end at once.
            let mut channel = channel;
            let send_all = async {
                while let Some(line) = unsent.recv().await {
                    // The other direction reports a lost connection, after the agent's last words.
                    drop(channel.requests.send(&line).await);
                }
            };
            tokio::select! {
                () = send_all => {}
                error = receive_messages(&mut channel.messages, &requests, &on_event) => on_event(MemberEvent::Broken(error.line())),
            }
            *unpoisoned(&requests) = OpenRequests { is_closed: true, ..OpenRequests::default() };
        });
        Ok(Self { lines, open, task })
    }

    /// Dropping the future cancels the request.
    pub(super) async fn request(&self, request: MemberRequest) -> Result<MemberAnswer> {
        let pending = self.open_request(true);
        self.send(pending.id, &request);
        pending.answer().await
    }

    /// Gives a long-lived client these requests in one message. It answers them in order.
    pub(super) fn send_lines(&self, client: usize, requests: &[String]) -> Vec<PendingAnswer<'_>> {
        let pending: Vec<_> = requests.iter().map(|_| self.open_request(false)).collect();
        let lines: Vec<_> = pending
            .iter()
            .zip(requests)
            .map(|(it, request)| format!("{} {request}\n", it.id))
            .collect();
        self.notify(&MemberRequest::SendLines { client, lines: lines.concat() });
        pending
    }

    fn open_request(&self, cancels_on_drop: bool) -> PendingAnswer<'_> {
        let (sender, receiver) = oneshot::channel();
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let mut open = unpoisoned(&self.open);
        if !open.is_closed {
            open.answers.insert(id, sender);
        }
        PendingAnswer { agent: self, id, receiver, cancels_on_drop }
    }

    /// Like [`MemberAgent::request`], for all requests that the agent carries out itself.
    pub(super) async fn call<T: DeserializeOwned>(&self, request: MemberRequest) -> Result<T> {
        let answer = self.request(request).await?;
        if answer.code != Some(0) {
            return Err(Error::new(
                ErrorKind::CommandFailed,
                harmless(format!("{:.500}", answer.errors).as_bytes()),
            ));
        }
        let result = Some(answer.output).filter(|text| text.len() <= RESULT_BYTES_MAX);
        result
            .and_then(|text| json::from_slice(text.as_bytes()).ok())
            .ok_or_else(|| invalid_message(AGENT_NAME))
    }

    /// Does not wait for the answer. No request has the ID 0.
    pub(super) fn notify(&self, request: &MemberRequest) {
        self.send(0, request);
    }

    fn send(&self, id: u64, request: &MemberRequest) {
        let mut line = json!(request);
        line["id"] = id.into();
        // If the task has ended, it has also dropped the senders of the answers.
        drop(self.lines.send(line.to_string()));
    }
}

impl ClockMover for MemberAgent {
    fn move_by(&self, seconds: f64) -> BoxFuture<'_, Result<f64>> {
        Box::pin(self.call(MemberRequest::MoveClock { seconds }))
    }
}

impl Drop for MemberAgent {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub(super) struct PendingAnswer<'a> {
    agent: &'a MemberAgent,
    id: u64,
    receiver: oneshot::Receiver<MemberAnswer>,
    /// Whether dropping it ends the command.
    cancels_on_drop: bool,
}

impl PendingAnswer<'_> {
    pub(super) async fn answer(mut self) -> Result<MemberAnswer> {
        (&mut self.receiver).await.map_err(|_| program_ended(AGENT_NAME))
    }
}

impl Drop for PendingAnswer<'_> {
    fn drop(&mut self) {
        if unpoisoned(&self.agent.open).answers.remove(&self.id).is_some() && self.cancels_on_drop {
            self.agent.send(self.id, &MemberRequest::Cancel);
        }
    }
}

async fn receive_messages(
    messages: &mut MessageReader,
    open: &Mutex<OpenRequests>,
    on_event: &(dyn Fn(MemberEvent) + Sync),
) -> Error {
    let deliver = |answer: MemberAnswer| {
        // Nobody waits for the answer to a cancelled request.
        if let Some(sender) = unpoisoned(open).answers.remove(&answer.id) {
            drop(sender.send(answer));
        }
    };
    loop {
        match messages.receive().await {
            Ok(event) => deliver_answers(event, &deliver).into_iter().for_each(on_event),
            Err(error) => return error,
        }
    }
}

/// Returns the event that remains for the server's state, if any.
pub(super) fn deliver_answers(
    event: MemberEvent,
    deliver: &dyn Fn(MemberAnswer),
) -> Option<MemberEvent> {
    match event {
        MemberEvent::Answer(answer) => deliver(answer),
        MemberEvent::Replies(lines) => {
            for line in lines.lines() {
                let Some(answer) = parse_reply(line) else {
                    let what = format!("printed '{line:.100}', which is no reply");
                    return Some(MemberEvent::BadClient(what));
                };
                deliver(answer);
            }
        }
        event => return Some(event),
    }
    None
}
