//! The connection to the *cluster agent* (`guest/cluster/agent.py`) in one VM, which runs that VM's server and clients.
//!
//! Both directions carry one JSON message on each line. The *server* is the program under test, and a client either
//! runs a shell command for each operation or is *long-lived*: a program of the user's that answers one request line
//! after another. All clients of the VM share the connection, so each request has an ID that its answer repeats. A
//! background task sends the requests, hands each answer to the caller that waits for it, and passes all other events,
//! such as the server's output and exits, to a callback.
//!
//! Operations go through the agent because a new SSH session for each would cost an emulated guest more than most
//! clients do. The agent also learns how the server's processes exit, because it is their ancestor.
//!
//! The agent survives a snapshot. It is *parked* first, which makes it wait for a new connection in each *fork*, a VM
//! restored from that snapshot.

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

/// How error messages refer to the agent.
const AGENT_NAME: &str = "the fault test's agent";
/// A command may print 4 MiB, and JSON escapes take up to six bytes for each byte.
const LINE_BYTES_MAX: usize = 25 << 20;
/// The size limit for the result of a request that the agent handles itself, without running a command.
const RESULT_BYTES_MAX: usize = 256 << 10;
/// The guest directory in which a parked agent waits for its next connection (`guest/cluster/parking.py`).
const RUN_DIR: &str = "/run/fleetbox-cluster";
/// The ID of every request whose answer is ignored. [`NEXT_ID`] starts above it.
const UNAWAITED_ID: u64 = 0;

/// The next request ID. All connections share the counter, because a client that was saved in a snapshot may still send
/// a reply to an earlier connection's request, which must not match a new request.
static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// A request to the agent. Each variant calls the method of the same name in `agent.py`.
#[derive(Serialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub(super) enum MemberRequest {
    /// The first request to a new agent. It also starts the server, if there is one.
    Configure {
        /// The environment of the server and the clients.
        variables: BTreeMap<String, String>,
        /// The shell scripts that the clients need, by name.
        scripts: BTreeMap<&'static str, String>,
        /// The machine ID from before the VM was forked, or an empty string. A server may identify itself by it, so the
        /// agent restores it.
        machine_id: String,
        /// The addresses of all VMs, to which the agent sends beacons (see `Observe`).
        addresses: Vec<String>,
        /// The script that stops the time service, if the plan will make clocks jump.
        before_jump: Option<String>,
        /// `None` in a VM that runs no server.
        server: Option<ServerSettings>,
    },
    /// Prepares the agent for a snapshot, and returns the machine ID. Later events are kept for the next connection.
    Park,
    /// The first request to a parked agent in a fork, instead of `Configure`.
    Resume {
        before_jump: Option<String>,
        server: Option<ServerSettings>,
    },
    /// Returns whether the server's programs are running.
    HasStarted,
    /// Returns whether the server is a container that podman has yet to start.
    AwaitsContainer,
    /// Writes request lines to the long-lived client with this number, and starts that client if necessary.
    SendLines {
        client: usize,
        lines: String,
    },
    ToServer {
        action: ServerCall,
    },
    /// Announces the start or end of a fault that may make the server miss the deadline of its systemd watchdog.
    NoteStall {
        is_stalled: bool,
    },
    /// Lists the server's programs that have been running since [`ServerCall::MarkProcesses`].
    ListPrograms,
    /// Returns what the VM notices of the faults, and sends each peer a *beacon*: a UDP packet with this number.
    Observe {
        beacon: usize,
        /// Asks the peers to send the beacon back, which measures the round trip.
        wants_echo: bool,
    },
    /// Returns the wall clock, in seconds since 1970.
    ReadClock,
    /// Moves the wall clock, and returns the monotonic clock in seconds.
    MoveClock {
        seconds: f64,
    },
    /// Runs one of the user's commands in the shell of the client with this number. `line` is the input for
    /// `client.sh`: the command's name, optionally followed by the value to write and the expected value.
    Run {
        client: usize,
        line: String,
    },
    /// Kills the command of the `Run` request that has the same ID.
    Cancel,
}

/// An action on the server. Each variant calls the method of the same name in `guest/cluster/server.py`.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ServerCall {
    Start,
    Kill,
    Pause,
    Resume,
    /// Checks the server's processes now, and sends any pending output and exits.
    Tick,
    /// Remembers which processes are running, for [`MemberRequest::ListPrograms`].
    MarkProcesses,
    /// Reports an exit if one of the server's programs should be running, but is not.
    RequireWhole,
}

/// Tells the agent how to start and watch the server.
#[derive(Serialize)]
pub(super) struct ServerSettings {
    /// The user's start command.
    pub start: String,
    /// The systemd services that the server consists of, if they are already known.
    pub units: Vec<String>,
    /// The answer to [`MemberRequest::ListPrograms`] in the run without faults.
    pub programs: Vec<Value>,
    /// The exit codes after which the agent restarts the server, instead of reporting a crash.
    pub allowed_exits: Vec<u8>,
    /// One of the user's commands in the plan, such as an upgrade, may replace the programs with different executables.
    pub may_be_upgraded: bool,
    /// The VM has booted after a power cut, so systemd may have started the server before the agent.
    pub has_booted: bool,
    /// False on the fake backend, whose guests are processes on the host.
    pub is_real_guest: bool,
}

/// The agent's report that one of the server's processes has ended.
#[derive(Deserialize)]
pub(super) struct ServerExit {
    /// The exit code, if it is known. As in a shell, a signal is reported as 128 plus its number.
    pub code: Option<i32>,
    /// The name of the process. It is empty if the report is about the start command as a whole.
    pub process: String,
    pub cause: ExitCause,
}

/// How the agent classifies an exit. A *program* is a process that ran throughout the run without faults, and a
/// *worker* is a process that a program has forked.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ExitCause {
    /// The server has ended, and none of the other causes applies.
    Crash,
    /// A fatal signal, such as SIGSEGV, has ended a process of the server that is not one of its programs.
    Worker,
    /// One of several workers has ended with an error, as a PostgreSQL worker does when it loses its connection.
    OneOfWorkers,
    /// One of several programs has ended without an error, or with an unknown exit code.
    Orderly,
    /// The user has allowed this exit code.
    Allowed,
    /// A watchdog has ended the server because a fault had stalled it.
    Fault,
}

/// A message from the agent.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum MemberEvent {
    /// The first message on each connection. The agent now accepts requests.
    Ready(()),
    Answer(MemberAnswer),
    /// Complete reply lines from a long-lived client.
    Replies(String),
    /// Describes how a long-lived client has violated its protocol.
    BadClient(String),
    /// Output from the server.
    Log(String),
    /// The server consists of these systemd services.
    Units(Vec<String>),
    Exited(ServerExit),
    /// The agent or its connection has failed.
    Broken(String),
}

/// The requests that are waiting for an answer.
#[derive(Default)]
struct OpenRequests {
    senders_by_id: BTreeMap<u64, oneshot::Sender<MemberAnswer>>,
    /// The connection has ended, so a new request must fail instead of waiting forever.
    is_closed: bool,
}

/// The host's handle to one agent. Dropping it closes the connection.
pub(super) struct MemberAgent {
    outgoing_lines: mpsc::UnboundedSender<String>,
    open_requests: Arc<Mutex<OpenRequests>>,
    task: JoinHandle<()>,
}

impl MemberAgent {
    /// Starts an agent in the VM, or reconnects to a parked one. It has no timeout, so the caller must set one.
    ///
    /// `on_event` receives every message that is not an answer, and a `Broken` event if the connection fails.
    pub(super) async fn start(
        vm: &Vm,
        is_parked: bool,
        on_event: impl Fn(MemberEvent) + Send + Sync + 'static,
    ) -> Result<Self> {
        let mut command = if is_parked {
            Command::handover(vm.session(), RUN_DIR)
        } else {
            // The server and the clients inherit this agent's login, so it is started like a user's command. It does
            // not prefer the *guest agent*, the separate root process that runs commands without SSH.
            vm.python(&guest::cluster::AGENT)
        };
        let mut channel = ProgramChannel::open(&mut command, AGENT_NAME, LINE_BYTES_MAX).await?;
        // Wait for `Ready`. The Python loader could swallow any input that arrives earlier.
        channel.messages.receive::<MemberEvent>().await.map_err(|e| {
            e.hint("the guest needs sudo, and Python 3.6 or later with its standard library")
        })?;

        let (outgoing_lines, mut unsent_lines) = mpsc::unbounded_channel::<String>();
        let open_requests = Arc::<Mutex<OpenRequests>>::default();
        let task_requests = Arc::clone(&open_requests);
        let task = task::spawn(async move {
            // An async block only captures the fields that it uses. Move the whole channel, because dropping the rest
            // of it would end the agent at once.
            let mut channel = channel;
            let send_all = async {
                while let Some(line) = unsent_lines.recv().await {
                    // A lost connection is left to the receiving side, which first reads the agent's final messages.
                    drop(channel.requests.send(&line).await);
                }
            };
            tokio::select! {
                () = send_all => {}
                error = receive_messages(&mut channel.messages, &task_requests, &on_event) => {
                    on_event(MemberEvent::Broken(error.line()));
                }
            }
            // Dropping the senders fails every request that is still waiting.
            *unpoisoned(&task_requests) =
                OpenRequests { is_closed: true, ..OpenRequests::default() };
        });
        Ok(Self { outgoing_lines, open_requests, task })
    }

    /// Sends a request and waits for its answer. Dropping the future cancels the request.
    pub(super) async fn request(&self, request: MemberRequest) -> Result<MemberAnswer> {
        let mut pending = self.open_request();
        pending.cancels_on_drop = true;
        self.send(pending.id, &request);
        pending.answer().await
    }

    /// Like [`MemberAgent::request`], but for a request that the agent handles itself. Returns the parsed result.
    pub(super) async fn call<T: DeserializeOwned>(&self, request: MemberRequest) -> Result<T> {
        let answer = self.request(request).await?;
        if answer.code != Some(0) {
            let message = harmless(format!("{:.500}", answer.errors).as_bytes());
            return Err(Error::new(ErrorKind::CommandFailed, message));
        }
        if answer.output.len() > RESULT_BYTES_MAX {
            return Err(invalid_message(AGENT_NAME));
        }
        json::from_slice(answer.output.as_bytes()).map_err(|_| invalid_message(AGENT_NAME))
    }

    /// Sends a request without waiting for its answer.
    pub(super) fn notify(&self, request: &MemberRequest) {
        self.send(UNAWAITED_ID, request);
    }

    /// Sends several requests to a long-lived client in one message. The client replies to them in order. Unlike a
    /// shell command, they cannot be cancelled, so dropping an answer only means that its reply is ignored.
    pub(super) fn send_lines(&self, client: usize, requests: &[String]) -> Vec<PendingAnswer<'_>> {
        let mut answers = Vec::new();
        let mut lines = Vec::new();
        for request in requests {
            let pending = self.open_request();
            lines.push(format!("{} {request}\n", pending.id));
            answers.push(pending);
        }
        self.notify(&MemberRequest::SendLines { client, lines: lines.concat() });
        answers
    }

    /// Allocates a request ID, and registers for the answer with that ID.
    fn open_request(&self) -> PendingAnswer<'_> {
        let (sender, receiver) = oneshot::channel();
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let mut open_requests = unpoisoned(&self.open_requests);
        // On a closed connection the sender is dropped here, so waiting for the answer fails at once.
        if !open_requests.is_closed {
            open_requests.senders_by_id.insert(id, sender);
        }
        PendingAnswer { agent: self, id, receiver, cancels_on_drop: false }
    }

    fn send(&self, id: u64, request: &MemberRequest) {
        let mut message = json!(request);
        message["id"] = id.into();
        // This only fails if the task has ended. The caller then gets an error when it waits for the answer.
        drop(self.outgoing_lines.send(message.to_string()));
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

/// The answer to a request that has been given an ID. If this is dropped, the answer is ignored.
pub(super) struct PendingAnswer<'a> {
    agent: &'a MemberAgent,
    id: u64,
    receiver: oneshot::Receiver<MemberAnswer>,
    /// Whether dropping it before the answer arrives also kills the command in the guest.
    cancels_on_drop: bool,
}

impl PendingAnswer<'_> {
    pub(super) async fn answer(mut self) -> Result<MemberAnswer> {
        (&mut self.receiver).await.map_err(|_| program_ended(AGENT_NAME))
    }
}

impl Drop for PendingAnswer<'_> {
    fn drop(&mut self) {
        let is_unanswered =
            unpoisoned(&self.agent.open_requests).senders_by_id.remove(&self.id).is_some();
        if is_unanswered && self.cancels_on_drop {
            self.agent.send(self.id, &MemberRequest::Cancel);
        }
    }
}

/// Delivers the agent's answers and events until the connection fails, and returns that error.
async fn receive_messages(
    messages: &mut MessageReader,
    open_requests: &Mutex<OpenRequests>,
    on_event: &(dyn Fn(MemberEvent) + Sync),
) -> Error {
    let deliver = |answer: MemberAnswer| {
        // There is no sender if the request was cancelled, or was sent with `notify`.
        if let Some(sender) = unpoisoned(open_requests).senders_by_id.remove(&answer.id) {
            drop(sender.send(answer));
        }
    };
    loop {
        let message: MemberEvent = match messages.receive().await {
            Ok(message) => message,
            Err(error) => return error,
        };
        if let Some(event) = deliver_answers(message, &deliver) {
            on_event(event);
        }
    }
}

/// Passes the answers that `event` contains to `deliver`. Any other event is returned, and so is a `BadClient` event
/// for a malformed reply.
pub(super) fn deliver_answers(
    event: MemberEvent,
    deliver: &dyn Fn(MemberAnswer),
) -> Option<MemberEvent> {
    match event {
        MemberEvent::Answer(answer) => deliver(answer),
        MemberEvent::Replies(lines) => {
            for line in lines.lines() {
                let Some(answer) = parse_reply(line) else {
                    let violation = format!("printed '{line:.100}', which is no reply");
                    return Some(MemberEvent::BadClient(violation));
                };
                deliver(answer);
            }
        }
        event => return Some(event),
    }
    None
}
