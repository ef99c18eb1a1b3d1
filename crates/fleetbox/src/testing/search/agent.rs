//! The connection to `guest/cluster/agent.py` in one member. All of its clients share one SSH channel.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use crate::api::vm::Vm;
use crate::base::erased::task;
use crate::base::error::{Error, Result};
use crate::base::mutex::unpoisoned;
use crate::guest;
use crate::ssh::channel::{MessageReader, ProgramChannel, program_ended};

pub(super) const NAME: &str = "the fault test's agent";
/// JSON takes up to six bytes for each byte of a command's 4 MiB of output.
const LINE_BYTES_MAX: usize = 25 << 20;

#[derive(Serialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub(super) enum MemberRequest {
    /// Also starts the server.
    Configure {
        variables: BTreeMap<String, String>,
        start: String,
        units: Vec<String>,
        script: String,
    },
    Start,
    Kill,
    Pause,
    Resume,
    /// Sends the pending events.
    Flush,
    /// `line` is the input of `client.sh`.
    Run {
        client: usize,
        line: String,
    },
    Cancel,
}

#[derive(Deserialize)]
pub(super) struct MemberAnswer {
    id: u64,
    /// `None` if the agent had to end the command. `errors` then says why.
    pub code: Option<i32>,
    pub output: String,
    pub errors: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum MemberEvent {
    Ready(()),
    Answer(MemberAnswer),
    Log(String),
    /// The server consists of these systemd services.
    Units(Vec<String>),
    UnitEnded(String),
    /// The start command or a process that it left has failed. With code 0, no process is left.
    Exited(i32),
    /// The agent or its connection has failed.
    Broken(String),
}

#[derive(Default)]
struct OpenRequests {
    last_id: u64,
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
        on_event: impl Fn(MemberEvent) + Send + Sync + 'static,
    ) -> Result<Self> {
        let mut command = vm.python(&guest::cluster::AGENT);
        let mut channel = ProgramChannel::open(&mut command, NAME, LINE_BYTES_MAX).await?;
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
                error = dispatch(&mut channel.messages, &requests, &on_event) => on_event(MemberEvent::Broken(error.line())),
            }
            *unpoisoned(&requests) = OpenRequests { is_closed: true, ..OpenRequests::default() };
        });
        Ok(Self { lines, open, task })
    }

    /// Dropping the future cancels the request.
    pub(super) async fn ask(&self, request: MemberRequest) -> Result<MemberAnswer> {
        let (sender, answer) = oneshot::channel();
        let id = {
            let open = &mut *unpoisoned(&self.open);
            if open.is_closed {
                return Err(program_ended(NAME));
            }
            open.last_id += 1;
            open.answers.insert(open.last_id, sender);
            open.last_id
        };
        self.send(id, &request);
        let _cancel = CancelOnDrop { agent: self, id };
        answer.await.map_err(|_| program_ended(NAME))
    }

    fn send(&self, id: u64, request: &MemberRequest) {
        let mut line = json!(request);
        line["id"] = id.into();
        // If the task has ended, it has also dropped the senders of the answers.
        drop(self.lines.send(line.to_string()));
    }
}

impl Drop for MemberAgent {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct CancelOnDrop<'a> {
    agent: &'a MemberAgent,
    id: u64,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if unpoisoned(&self.agent.open).answers.remove(&self.id).is_some() {
            self.agent.send(self.id, &MemberRequest::Cancel);
        }
    }
}

async fn dispatch(
    messages: &mut MessageReader,
    open: &Mutex<OpenRequests>,
    on_event: &(dyn Fn(MemberEvent) + Sync),
) -> Error {
    loop {
        match messages.receive().await {
            Ok(MemberEvent::Answer(answer)) => {
                // Nobody waits for the answer to a cancelled request.
                if let Some(sender) = unpoisoned(open).answers.remove(&answer.id) {
                    drop(sender.send(answer));
                }
            }
            Ok(event) => on_event(event),
            Err(error) => return error,
        }
    }
}
