//! The clients of one run. The host starts each operation and records its end, so no guest clock affects the history.
//!
//! The loops here decide when a client works, at the speed that `pace` allows. `operations` does the work.

#[cfg(feature = "unstable-fuzz")]
pub(super) mod fuzz;
mod operations;
mod pace;
pub(super) mod wake;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};

use self::operations::{ClientError, answer_to_output, describe_exit_code};
use self::pace::{OPERATIONS_MAX, SetGrowth};
use super::FaultTest;
use crate::base::erased::join::join_all;
use crate::testing::search::agent::MemberRequest;
use crate::testing::search::check::{CAS, READ};
use crate::testing::search::history::{History, ReadResult};
use crate::testing::search::servers::{ServerMember, Servers};

const COMMAND_INTERVAL: Duration = Duration::from_millis(50);
const SLOWED_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout of an operation until the system has been measured, and while its programs are being loaded.
const FIRST_TIMEOUT: Duration = Duration::from_secs(30);
/// After a failure, a client leaves the processor to the servers that are recovering.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The same while servers are starting, which takes more work.
const RETRY_INTERVAL_AT_START: Duration = Duration::from_secs(1);
const COMMAND_DRAIN_TIME: Duration = Duration::from_secs(2);
const LEADER_INTERVAL: Duration = Duration::from_secs(2);
/// The client that asks for the leader and makes the final reads. `guest/cluster/client.py` knows this number too.
const PROBE: usize = 0;

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ClientCommand {
    Write,
    Read,
    Leader,
    Ready,
    /// A writer also makes some of its writes like this.
    Cas,
}

#[derive(Clone, Copy)]
struct ClientId {
    member: usize,
    number: usize,
}

#[derive(Default)]
pub(super) struct ClientProgress {
    pub operations: usize,
    pub acknowledged: usize,
    pub set: SetGrowth,
    pub unanswered_request: Option<UnansweredRequest>,
    /// The writers make no pauses.
    pub is_preloading: bool,
    /// The plan has slowed the clients down.
    pub is_slowed: bool,
    /// Of the operations that succeeded.
    pub slowest_success: Duration,
    pub has_cas_succeeded: bool,
    /// When the latest successful read began.
    last_read_began: Option<Instant>,
    /// How many writes of the writers are under way.
    pub writes_in_flight: usize,
    reads_in_flight: usize,
    pub members: Vec<MemberProgress>,
}

#[derive(Clone, Default)]
pub(super) struct MemberProgress {
    /// When the latest acknowledged write began.
    pub last_write_began: Option<Instant>,
    pub has_read: bool,
    /// When its server last went down, or any server was started.
    pub interrupted_at: Option<Instant>,
    /// How many [`ClientHold`]s keep its writers, and its readers, from starting an operation.
    writer_holds: usize,
    reader_holds: usize,
    /// Its VM is paused, so its operations do not time out.
    pub is_paused: bool,
    /// How the latest run of each [`ClientCommand`] failed.
    errors: [Option<ClientError>; 5],
}

impl MemberProgress {
    pub(super) fn has_failed(&self, command: ClientCommand) -> bool {
        self.errors[command as usize].is_some()
    }

    pub(super) fn has_timed_out(&self, command: ClientCommand) -> bool {
        self.errors[command as usize].as_ref().is_some_and(|error| error.is_timeout)
    }
}

impl ClientProgress {
    pub(super) fn has_write_since(&self, since: Instant) -> bool {
        self.members.iter().any(|member| member.last_write_began >= Some(since))
    }

    pub(super) fn is_full(&self) -> bool {
        self.operations >= OPERATIONS_MAX || self.set.is_full()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum HeldClients {
    Writers,
    Readers,
    All,
}

/// Keeps some clients from starting an operation, until it is dropped.
#[must_use]
pub(super) struct ClientHold {
    progress: watch::Sender<ClientProgress>,
    held: HeldClients,
    members: Vec<usize>,
}

impl ClientHold {
    fn change_counts(&self, change: fn(&mut usize)) {
        self.progress.send_modify(|progress| {
            for member in &self.members {
                if self.held != HeldClients::Readers {
                    change(&mut progress.members[*member].writer_holds);
                }
                if self.held != HeldClients::Writers {
                    change(&mut progress.members[*member].reader_holds);
                }
            }
        });
    }
}

impl Drop for ClientHold {
    fn drop(&mut self) {
        self.change_counts(|count| *count -= 1);
    }
}

/// A request to which a long-lived client has not replied.
pub(super) struct UnansweredRequest {
    pub began: Instant,
    pub reason: String,
}

pub(super) struct Clients<'a> {
    test: &'a FaultTest,
    pub servers: Servers,
    pub history: History,
    pub progress: watch::Sender<ClientProgress>,
    /// A change also applies to the operations that are under way.
    pub timeout: watch::Sender<Duration>,
    /// The command that only succeeds on the leader.
    leader: Option<ClientCommand>,
    /// Each member's probe runs one command at a time.
    probes: Vec<Mutex<()>>,
    /// Asks a member's probe for one more read.
    pub extra_reads: Vec<Notify>,
    next_shell: AtomicUsize,
    pub next_value: AtomicU32,
    /// What a compare-and-set expects: the register's latest known value, or 0.
    latest_value: AtomicU32,
}

impl<'a> Clients<'a> {
    pub(super) fn new(
        test: &'a FaultTest,
        mut servers: Servers,
        history: History,
        leader: Option<ClientCommand>,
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
        Self {
            test,
            servers,
            history,
            leader,
            probes: members.iter().map(|_| Mutex::default()).collect(),
            extra_reads: members.iter().map(|_| Notify::new()).collect(),
            progress: watch::Sender::new(ClientProgress { members, ..ClientProgress::default() }),
            timeout: watch::Sender::new(
                test.operation_timeout.unwrap_or(FIRST_TIMEOUT.min(test.recovery_timeout)),
            ),
            next_shell: AtomicUsize::new(2 * test.clients + 2),
            next_value: AtomicU32::new(test.first_value()),
            latest_value: AtomicU32::new(0),
        }
    }

    /// Keeps all writers and readers busy during `work`. The operations that are then under way end as unknown.
    pub(super) async fn with_load<T>(&self, work: impl Future<Output = T>) -> T {
        let numbers = PROBE + 1..=2 * self.test.clients;
        let clients = (0..self.servers.members.len())
            .flat_map(|member| numbers.clone().map(move |number| ClientId { member, number }));
        let probes = (0..self.servers.members.len()).map(|member| self.probe_loop(member));
        let result = tokio::select! {
            result = work => result,
            _ = join_all(clients.map(|client| self.run_client(client))) => unreachable!("clients never finish"),
            _ = join_all(probes) => unreachable!("probes never finish"),
        };
        self.progress.send_modify(|progress| {
            progress.writes_in_flight = 0;
            progress.reads_in_flight = 0;
        });
        result
    }

    /// Makes the extra reads. If only the user's command shows who leads, it also runs that now and then.
    async fn probe_loop(&self, member: usize) {
        let extra_reads = async {
            loop {
                self.extra_reads[member].notified().await;
                self.probe_one(member, ClientCommand::Read).await;
            }
        };
        let leader = async {
            let client = ClientId { member, number: 2 * self.test.clients + 1 };
            let mut pause = LEADER_INTERVAL;
            while self.leader == Some(ClientCommand::Leader) {
                // A member that accepts writes again may have just been elected.
                let was_failing =
                    self.progress.borrow().members[member].has_failed(ClientCommand::Write);
                let writes_again = |it: &ClientProgress| {
                    was_failing && !it.members[member].has_failed(ClientCommand::Write)
                };
                self.wait_for(pause, writes_again).await;
                let began = Instant::now();
                self.run(client, ClientCommand::Leader).await;
                // A slow command must not take the processor from the workload.
                pause = LEADER_INTERVAL.max(began.elapsed() * 4);
            }
        };
        tokio::join!(extra_reads, leader);
    }

    async fn run_client(&self, client: ClientId) {
        if client.number <= self.test.clients {
            self.write_loop(client).await;
        } else {
            self.read_loop(client).await;
        }
        std::future::pending::<()>().await;
    }

    async fn write_loop(&self, client: ClientId) {
        let mut has_succeeded = true;
        let mut batch = 1;
        let is_free = |progress: &ClientProgress| progress.members[client.member].writer_holds == 0;
        while !self.progress.borrow().is_full() {
            self.wait_for(Duration::MAX, is_free).await;
            let began = Instant::now();
            // After an outage, a blind write could overwrite the evidence that a register has lost its value.
            if self.test.has_register() && !has_succeeded {
                self.run(client, ClientCommand::Read).await;
            }
            self.wait_for(Duration::MAX, is_free).await;
            if self.must_read_first(client.member) {
                has_succeeded = false;
                sleep_until(began + self.retry_interval()).await;
                continue;
            }
            self.progress.send_modify(|progress| progress.writes_in_flight += 1);
            has_succeeded = self.run_batch(client, ClientCommand::Write, batch).await;
            self.progress.send_modify(|progress| progress.writes_in_flight -= 1);

            let for_growth = self.progress.borrow().set.write_pause(batch * self.writers());
            let pause = self.pause_after(batch, has_succeeded).max(for_growth);
            // The writes of a batch overlap, and any of them could explain a register's value.
            let may_batch = self.test.load.client.is_some()
                && !self.test.has_register()
                && self.interval().is_zero();
            batch = if may_batch && has_succeeded {
                pace::next_batch(batch, began.elapsed().max(pause))
            } else {
                1
            };
            sleep_until(began + pause).await;
        }
    }

    /// Whether nobody has read the register since a restart. One attempt is not enough, because the server may come back
    /// between a failed read and the write. The wait is limited, as some systems cannot read until they have written.
    fn must_read_first(&self, member: usize) -> bool {
        let progress = self.progress.borrow();
        let (Some(read), Some(interrupted_at)) =
            (progress.last_read_began, progress.members[member].interrupted_at)
        else {
            return false;
        };
        self.test.has_register()
            && read < interrupted_at
            && interrupted_at.elapsed() < self.test.recovery_timeout / 2
    }

    /// This concerns all members, since any of them may forward its writes to that server.
    pub(super) fn note_server_start(&self) {
        self.progress.send_modify(|progress| {
            progress.members.iter_mut().for_each(|it| it.interrupted_at = Some(Instant::now()));
        });
    }

    async fn read_loop(&self, client: ClientId) {
        while !self.progress.borrow().is_full() {
            self.wait_for(Duration::MAX, |it| it.members[client.member].reader_holds == 0).await;
            let began = Instant::now();
            self.progress.send_modify(|progress| progress.reads_in_flight += 1);
            let has_succeeded = self.run(client, ClientCommand::Read).await;
            self.progress.send_modify(|progress| progress.reads_in_flight -= 1);
            let for_size = if has_succeeded {
                self.progress.borrow().set.read_pause()
            } else {
                Duration::ZERO
            };
            sleep_until(began + self.pause_after(1, has_succeeded).max(for_size)).await;
        }
    }

    fn writers(&self) -> usize {
        self.test.clients * self.servers.members.len()
    }

    fn interval(&self) -> Duration {
        match self.test.interval {
            _ if self.progress.borrow().is_preloading => Duration::ZERO,
            given if self.progress.borrow().is_slowed => {
                SLOWED_INTERVAL.max(given.unwrap_or_default())
            }
            Some(interval) => interval,
            None if self.test.load.client.is_some() => Duration::ZERO,
            None => COMMAND_INTERVAL,
        }
    }

    /// The time from the start of these operations to the client's next one.
    fn pause_after(&self, count: usize, has_succeeded: bool) -> Duration {
        let mut pause = self.interval();
        if self.test.load.client.is_some() {
            let operations = self.progress.borrow().operations;
            pause = pause.max(pace::operation_pause(count * self.writers(), operations));
        }
        if has_succeeded { pause } else { pause.max(self.retry_interval()) }
    }

    fn retry_interval(&self) -> Duration {
        let is_starting = self.progress.borrow().acknowledged == 0
            && self.history.log().inherited == 0
            || self.servers.members.iter().any(|member| member.agent().is_none());
        if is_starting { RETRY_INTERVAL_AT_START } else { RETRY_INTERVAL }
    }

    /// Runs the command once on every member, and returns those on which it succeeded.
    pub(super) async fn probe(&self, command: ClientCommand) -> Vec<usize> {
        let members = 0..self.servers.members.len();
        let results = join_all(members.clone().map(|member| self.probe_one(member, command))).await;
        members.filter(|member| results[*member]).collect()
    }

    pub(super) async fn probe_one(&self, member: usize, command: ClientCommand) -> bool {
        let _turn = self.probes[member].lock().await;
        self.run(ClientId { member, number: PROBE }, command).await
    }

    pub(super) async fn wait_for_idle_probe(&self, member: usize) {
        drop(self.probes[member].lock().await);
    }

    /// Returns whether the condition came true in time.
    pub(super) async fn wait_for(
        &self,
        limit: Duration,
        condition: impl FnMut(&ClientProgress) -> bool,
    ) -> bool {
        tokio::time::timeout(limit, self.progress.subscribe().wait_for(condition)).await.is_ok()
    }

    /// Returns whether a write that begins from now on was acknowledged in time.
    pub(super) async fn await_write(&self, limit: Duration) -> bool {
        let since = Instant::now();
        self.wait_for(limit, |progress| progress.has_write_since(since)).await
    }

    /// A line for each member on which the command's latest run failed, and a hint if all of these runs timed out.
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

    /// Runs one of the user's other commands in a shell of its own. Returns its output, or how it failed.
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

    /// The values that any member returns, unless none answers. The checkers do not see these reads.
    pub(super) async fn visible_values(&self) -> Option<BTreeSet<u32>> {
        let reads =
            join_all((0..self.servers.members.len()).map(|member| self.read_unrecorded(member)))
                .await;
        let mut values = BTreeSet::new();
        for read in reads.iter().flatten() {
            match read {
                ReadResult::Set(set) => values.extend(set),
                ReadResult::Json(value) => {
                    values.extend(value.as_u64().and_then(|it| u32::try_from(it).ok()));
                }
            }
        }
        reads.iter().any(Option::is_some).then_some(values)
    }

    /// Records a value that the preload command has stored as an acknowledged write.
    pub(super) fn record_preloaded(&self, value: u32) {
        self.invoke(
            ClientId { member: 0, number: PROBE },
            self.test.write_function(),
            json!(value),
        )
        .ok();
        self.progress.send_modify(|progress| progress.acknowledged += 1);
    }

    /// Lets the operations that are under way end, and starts no others meanwhile. A client that is interrupted instead is
    /// killed, and every fork would have to start it again.
    pub(super) async fn drain(&self) {
        // A long-lived client must show that it answers. A command may hang on a follower, and is not worth a long wait.
        let limit =
            if self.test.load.client.is_some() { Duration::MAX } else { COMMAND_DRAIN_TIME };
        let _load = self.hold(HeldClients::All, |_| true);
        self.wait_for(limit, |progress| progress.writes_in_flight + progress.reads_in_flight == 0)
            .await;
    }

    pub(super) fn hold(&self, held: HeldClients, is_held: impl Fn(usize) -> bool) -> ClientHold {
        let members = (0..self.servers.members.len()).filter(|member| is_held(*member)).collect();
        let hold = ClientHold { progress: self.progress.clone(), held, members };
        hold.change_counts(|count| *count += 1);
        hold
    }
}
