//! The clients of one run, which write to and read from the system under test on every member.
//!
//! A client is a process in a member's VM: either a shell that runs one of the user's commands for each operation, or a
//! copy of the user's long-lived client program. The host starts each operation and records its end, so no guest clock
//! affects the history. Each member has these clients:
//!
//! - *Writers* and *readers*, which work continuously and together make up the *load*.
//! - A *probe*, which runs single commands on request, for example to find the leader or to make a final read.
//!
//! `loops` decides when each writer and reader starts an operation, at the speed that `pace` allows. `operations`
//! carries it out and records it in the history and in `progress`, which the run watches. `wake` times the first read
//! after a pause. This file contains what a run calls directly.
//!
//! A client's shell keeps running and forks for each operation, because a new SSH session or a new shell would cost an
//! emulated guest more than most of the commands do.
//!
//! The clients test either a *set*, to which each write adds a new number, or a *register*, whose single value each
//! write replaces.

#[cfg(feature = "unstable-fuzz")]
pub(super) mod fuzz;
mod loops;
mod operations;
mod pace;
mod progress;
pub(super) mod wake;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{Instant, sleep};

use self::operations::{answer_to_output, describe_exit_code};
use self::progress::MemberProgress;
pub(super) use self::progress::{ClientHold, ClientProgress, HeldClients};
use super::FaultTest;
use crate::base::erased::join::join_all;
use crate::testing::search::agent::MemberRequest;
use crate::testing::search::check::{CAS, READ};
use crate::testing::search::history::{History, ReadResult};
use crate::testing::search::servers::{ServerMember, Servers};

/// The operation timeout until the first run, without faults, has measured one, and while a run's servers are still
/// starting.
const FIRST_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after a failed operation, which leaves the processor to the servers that are recovering.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long [`Clients::drain`] waits for shell commands.
const COMMAND_DRAIN_TIME: Duration = Duration::from_secs(2);
/// The number of each member's probe. `guest/cluster/client.py` knows it too, and gives the other clients a lower
/// priority.
const PROBE: usize = 0;

/// What a client can be asked to do.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ClientCommand {
    /// If the test has compare-and-set, a writer uses that for most of its writes.
    Write,
    Read,
    /// The user's command that only succeeds on the leader.
    Leader,
    /// The user's command that succeeds once the cluster has formed.
    Ready,
    /// A write that uses compare-and-set whenever the register's value is known.
    Cas,
}

/// Identifies a client. With N writers on each member, the numbers are assigned like this:
///
/// | Number | Client |
/// |---|---|
/// | 0 | the probe |
/// | 1 to N | the writers |
/// | N + 1 to 2N | the readers |
/// | 2N + 1 | the client that polls the leader command |
/// | from 2N + 2 | a new shell for each call of [`Clients::run_command`] |
#[derive(Clone, Copy)]
struct ClientId {
    /// The index of the member.
    member: usize,
    number: usize,
}

pub(super) struct Clients<'a> {
    test: &'a FaultTest,
    pub servers: Servers,
    pub history: History,
    pub progress: watch::Sender<ClientProgress>,
    /// The operation timeout. A change also applies to the operations in flight.
    pub timeout: watch::Sender<Duration>,
    /// The command that only succeeds on the leader, if there is one.
    leader_command: Option<ClientCommand>,
    /// A lock for each member, because its probe runs one command at a time.
    probe_locks: Vec<Mutex<()>>,
    /// Notifying a member's entry makes its probe read once, without waiting for the result. It needs the load to run.
    pub extra_reads: Vec<Notify>,
    /// The client number for the next call of [`Clients::run_command`].
    next_shell: AtomicUsize,
    /// The value for the next write. No value is written twice.
    pub next_value: AtomicU32,
    /// The register's latest known value, which the next compare-and-set expects. It is 0 if no value is known.
    latest_value: AtomicU32,
}

impl<'a> Clients<'a> {
    /// Adds the user's commands to `servers`, whose agents must not have been started yet.
    pub(super) fn new(
        test: &'a FaultTest,
        mut servers: Servers,
        history: History,
        leader_command: Option<ClientCommand>,
    ) -> Self {
        servers.define(test.write_function(), &test.write);
        servers.define(READ, &test.read);
        servers.define(CAS, test.cas.as_deref().unwrap_or_default());
        servers.define("leader", test.leader.as_deref().unwrap_or_default());
        servers.define("ready", test.ready.as_deref().unwrap_or_default());
        servers.define("client", test.load.client.as_deref().unwrap_or_default());
        servers.define("preload", test.load.preload_command.as_deref().unwrap_or_default());
        for (number, step) in test.load.steps.iter().enumerate() {
            servers.define(&format!("step_{number}"), &step.command);
        }

        let members = vec![MemberProgress::default(); servers.members.len()];
        let timeout = test.operation_timeout.unwrap_or(FIRST_TIMEOUT.min(test.recovery_timeout));
        Self {
            test,
            servers,
            history,
            leader_command,
            probe_locks: members.iter().map(|_| Mutex::default()).collect(),
            extra_reads: members.iter().map(|_| Notify::new()).collect(),
            progress: watch::Sender::new(ClientProgress { members, ..ClientProgress::default() }),
            timeout: watch::Sender::new(timeout),
            next_shell: AtomicUsize::new(2 * test.clients + 2),
            next_value: AtomicU32::new(test.first_value()),
            latest_value: AtomicU32::new(0),
        }
    }

    /// Records that a server is starting, so that a register is read before it is written again. A write would hide a
    /// value that the restart has lost. This applies to all members, since any of them may forward its writes to that
    /// server.
    pub(super) fn note_server_start(&self) {
        self.progress.send_modify(|progress| {
            for member in &mut progress.members {
                member.interrupted_at = Some(Instant::now());
            }
        });
    }

    /// Runs the command once on every member's probe, and returns the indexes of the members on which it succeeded.
    pub(super) async fn probe(&self, command: ClientCommand) -> Vec<usize> {
        let members = 0..self.servers.members.len();
        let succeeded =
            join_all(members.clone().map(|member| self.probe_one(member, command))).await;
        members.filter(|member| succeeded[*member]).collect()
    }

    /// Runs the command once on one member's probe, and returns whether it succeeded.
    pub(super) async fn probe_one(&self, member: usize, command: ClientCommand) -> bool {
        let _lock = self.probe_locks[member].lock().await;
        self.run(ClientId { member, number: PROBE }, command).await
    }

    pub(super) async fn wait_for_idle_probe(&self, member: usize) {
        drop(self.probe_locks[member].lock().await);
    }

    /// Waits until the clients' progress meets the condition. Returns `false` if `limit` passes first.
    pub(super) async fn wait_for(
        &self,
        limit: Duration,
        condition: impl FnMut(&ClientProgress) -> bool,
    ) -> bool {
        tokio::time::timeout(limit, self.progress.subscribe().wait_for(condition)).await.is_ok()
    }

    /// Waits until a write that begins from now on is acknowledged. Returns `false` if `limit` passes first.
    pub(super) async fn await_write(&self, limit: Duration) -> bool {
        let since = Instant::now();
        self.wait_for(limit, |progress| progress.has_write_since(since)).await
    }

    /// Returns text to append to a message, with a line for each member on which the command failed last time.
    pub(super) fn describe_errors(&self, command: ClientCommand) -> String {
        let progress = self.progress.borrow();
        let mut lines = String::new();
        let mut all_timed_out = true;
        for (server, member) in self.servers.members.iter().zip(&progress.members) {
            if let Some(error) = &member.errors[command as usize] {
                lines.extend(["\n  ", &server.label, ": ", &error.text]);
                all_timed_out &= error.is_timeout;
            }
        }

        // The default timeout is measured once, so a host that becomes busy later looks like a system that hangs.
        if all_timed_out && !lines.is_empty() {
            lines += "\nif the host is busy or the system is only slow, raise --operation-timeout and --recovery-timeout";
        }
        lines
    }

    /// Runs one of the user's other commands, such as a compaction step or the preload of data, in a new shell, without
    /// recording it in the history. Returns its output, or a description of its failure.
    pub(super) async fn run_command(
        &self,
        member: &ServerMember,
        name: &str,
        limit: Duration,
    ) -> Result<String, String> {
        let agent = member.agent().ok_or("the VM is off")?;
        let client = self.next_shell.fetch_add(1, Ordering::Relaxed);
        tokio::select! {
            answer = agent.request(MemberRequest::Run { client, line: name.to_owned() }) => {
                answer_to_output(answer, describe_exit_code).map_err(|error| error.text)
            }
            () = member.wait_for_new_agent() => Err("the VM has lost power".to_owned()),
            () = sleep(limit) => Err(format!("it did not end within {} s", limit.as_secs())),
        }
    }

    /// Reads on all members, and returns every value that any of them shows, or `None` if no member answers. These
    /// reads are not recorded, so the checkers do not see them.
    pub(super) async fn visible_values(&self) -> Option<BTreeSet<u32>> {
        let members = 0..self.servers.members.len();
        let reads = join_all(members.map(|member| self.read_unrecorded(member))).await;
        if reads.iter().all(Option::is_none) {
            return None;
        }

        let mut values = BTreeSet::new();
        for read in reads.iter().flatten() {
            match read {
                ReadResult::Set(set) => values.extend(set),
                ReadResult::Json(value) => {
                    values.extend(value.as_u64().and_then(|number| u32::try_from(number).ok()));
                }
            }
        }
        Some(values)
    }

    /// Records a value that the preload command has stored as an acknowledged write, so that the checkers expect it.
    pub(super) fn record_preloaded(&self, value: u32) {
        let client = ClientId { member: 0, number: PROBE };
        self.invoke(client, self.test.write_function(), json!(value)).ok();
        self.progress.send_modify(|progress| progress.acknowledged += 1);
    }

    /// Waits for the operations in flight to end, and lets no others start meanwhile.
    ///
    /// Call this at the end of the load if the cluster will be saved. An interrupted client is killed, and every fork
    /// would have to start it again.
    pub(super) async fn drain(&self) {
        // A long-lived client must show that it answers each request, so it needs no limit here: each of its operations
        // ends at the operation timeout anyway. A shell command may hang on a follower, and is not worth a long wait.
        let limit =
            if self.test.load.client.is_some() { Duration::MAX } else { COMMAND_DRAIN_TIME };
        let _hold = self.hold(HeldClients::All, |_| true);
        self.wait_for(limit, |progress| progress.writes_in_flight + progress.reads_in_flight == 0)
            .await;
    }

    /// Keeps these clients from starting new operations until the result is dropped. `includes_member` selects the
    /// members by index.
    pub(super) fn hold(
        &self,
        held: HeldClients,
        includes_member: impl Fn(usize) -> bool,
    ) -> ClientHold {
        let members =
            (0..self.servers.members.len()).filter(|member| includes_member(*member)).collect();
        ClientHold::new(self.progress.clone(), held, members)
    }
}
