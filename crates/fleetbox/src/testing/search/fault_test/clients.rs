//! The clients of one run. The host starts each operation and records its end, so no guest clock affects the history.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::FaultTest;
use crate::base::erased::join::join_all;
use crate::base::untrusted::console::harmless;
use crate::testing::search::agent::{MemberAgent, MemberRequest};
use crate::testing::search::check::{ADD, CAS, READ, WRITE};
use crate::testing::search::history::{History, Operation, ReadResult};
use crate::testing::search::servers::Servers;

/// The exit code of a write that definitely had no effect. Few programs use it by accident.
const NO_EFFECT: i32 = 99;
/// The timeout of an operation until the system has been measured, and while its programs are being loaded.
const FIRST_TIMEOUT: Duration = Duration::from_secs(30);
/// After a failure, a client leaves the processor to the servers that are recovering.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The same while servers are starting, which takes more work.
const RETRY_INTERVAL_AT_START: Duration = Duration::from_secs(1);
/// Readers slow down as the set grows, or the history would grow with the square of the time.
const PAUSE_PER_VALUE: Duration = Duration::from_micros(200);
const LEADER_INTERVAL: Duration = Duration::from_secs(2);
const OPERATIONS_MAX: usize = 1_000_000;
const VALUES_MAX: usize = 30_000_000;
/// The client that asks for the leader and makes the final reads.
const PROBE: usize = 0;

#[derive(Clone, Copy, PartialEq, Eq)]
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
    values_read: usize,
    /// Of the operations that succeeded.
    pub slowest: Duration,
    pub has_swapped: bool,
    /// How many writes of the writers are under way.
    pub writing: usize,
    /// The writers start no operation.
    pub is_quiet: bool,
    pub members: Vec<MemberProgress>,
}

#[derive(Clone, Default)]
pub(super) struct MemberProgress {
    /// When the latest acknowledged write began.
    pub written: Option<Instant>,
    pub has_read: bool,
    /// Its clients start no operation.
    pub is_resting: bool,
    /// Its VM is paused, so its operations do not time out.
    pub is_paused: bool,
    values_in_read: usize,
    /// How the latest run of each [`ClientCommand`] failed.
    errors: [Option<String>; 5],
}

impl MemberProgress {
    pub(super) fn has_failed(&self, command: ClientCommand) -> bool {
        self.errors[command as usize].is_some()
    }
}

impl ClientProgress {
    pub(super) fn has_write_since(&self, since: Instant) -> bool {
        self.members.iter().any(|member| member.written >= Some(since))
    }

    pub(super) fn is_full(&self) -> bool {
        self.operations >= OPERATIONS_MAX || self.values_read >= VALUES_MAX
    }
}

struct ClientError {
    had_no_effect: bool,
    text: String,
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
    next_value: AtomicU32,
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
        servers.define(if test.has_register() { WRITE } else { ADD }, &test.write);
        servers.define(READ, &test.read);
        servers.define(CAS, test.cas.as_deref().unwrap_or_default());
        servers.define("leader", test.leader.as_deref().unwrap_or_default());
        servers.define("ready", test.ready.as_deref().unwrap_or_default());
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
            next_value: AtomicU32::new(test.first_value()),
            latest_value: AtomicU32::new(0),
        }
    }

    /// Keeps all writers and readers busy during `work`. The operations that are then under way end as unknown.
    pub(super) async fn during<T>(&self, work: impl Future<Output = T>) -> T {
        let numbers = PROBE + 1..=2 * self.test.clients;
        let clients = (0..self.servers.members.len())
            .flat_map(|member| numbers.clone().map(move |number| ClientId { member, number }));
        let probes = (0..self.servers.members.len()).map(|member| self.keep_probing(member));
        let result = tokio::select! {
            result = work => result,
            _ = join_all(clients.map(|client| self.keep_busy(client))) => unreachable!("clients never finish"),
            _ = join_all(probes) => unreachable!("probes never finish"),
        };
        self.progress.send_modify(|progress| progress.writing = 0);
        result
    }

    /// Makes the extra reads. If only the user's command shows who leads, it also runs that now and then.
    async fn keep_probing(&self, member: usize) {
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
                sleep(pause).await;
                let began = Instant::now();
                self.run(client, ClientCommand::Leader).await;
                // A slow command must not take the processor from the workload.
                pause = LEADER_INTERVAL.max(began.elapsed() * 4);
            }
        };
        tokio::join!(extra_reads, leader);
    }

    async fn keep_busy(&self, client: ClientId) {
        let is_writer = client.number <= self.test.clients;
        let mut has_succeeded = true;
        while !self.progress.borrow().is_full() {
            self.wait_for(Duration::MAX, |progress| !progress.members[client.member].is_resting)
                .await;
            let began = Instant::now();
            let mut interval = self.test.interval;
            if is_writer {
                // After an outage, a blind write could overwrite the evidence that a register has lost its value.
                if self.test.has_register() && !has_succeeded {
                    self.run(client, ClientCommand::Read).await;
                }
                self.wait_for(Duration::MAX, |progress| !progress.is_quiet).await;
                self.progress.send_modify(|progress| progress.writing += 1);
                has_succeeded = self.run(client, ClientCommand::Write).await;
                self.progress.send_modify(|progress| progress.writing -= 1);
            } else {
                has_succeeded = self.run(client, ClientCommand::Read).await;
                interval = interval.max(
                    PAUSE_PER_VALUE
                        * self.progress.borrow().members[client.member].values_in_read as u32,
                );
            }
            sleep_until(
                began + if has_succeeded { interval } else { interval.max(self.retry_interval()) },
            )
            .await;
        }
        std::future::pending::<()>().await;
    }

    fn retry_interval(&self) -> Duration {
        let is_starting = self.progress.borrow().acknowledged == 0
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

    pub(super) async fn until_probe_is_idle(&self, member: usize) {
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

    /// A line for each member on which the command's latest run failed.
    pub(super) fn errors(&self, command: ClientCommand) -> String {
        let progress = self.progress.borrow();
        let members = self.servers.members.iter().zip(&progress.members);
        members
            .filter_map(|(server, member)| {
                Some(format!("\n  {}: {}", server.label, member.errors[command as usize].as_ref()?))
            })
            .collect()
    }

    async fn run(&self, client: ClientId, command: ClientCommand) -> bool {
        let server = &self.servers.members[client.member];
        let Some(agent) = server.agent() else {
            self.history.note_leader(&server.label, false);
            return false;
        };
        let began = Instant::now();
        let result = match command {
            ClientCommand::Write | ClientCommand::Cas => self.write(&agent, client, command).await,
            ClientCommand::Ready => {
                self.execute(&agent, client, "ready".to_owned()).await.map(drop)
            }
            ClientCommand::Read => self.read(&agent, client).await,
            ClientCommand::Leader => {
                self.execute(&agent, client, "leader".to_owned()).await.map(drop)
            }
        };
        let has_succeeded = result.is_ok();
        if self.leader == Some(command) {
            self.history.note_leader(&server.label, has_succeeded);
        }
        self.progress.send_modify(|progress| {
            let member = &mut progress.members[client.member];
            member.errors[command as usize] = result.err().map(|error| error.text);
            member.has_read |= has_succeeded && command == ClientCommand::Read;
            progress.operations += 1;
            if has_succeeded {
                progress.slowest = progress.slowest.max(began.elapsed());
            }
            if has_succeeded && command == ClientCommand::Write {
                progress.acknowledged += 1;
                member.written = member.written.max(Some(began));
            }
        });
        has_succeeded
    }

    fn invoke(&self, client: ClientId, function: &str, argument: Value) -> Operation {
        let label = Arc::clone(&self.servers.members[client.member].label);
        let number = client.number * self.servers.members.len() + client.member;
        self.history.invoke_on(Some(label), number as u32, function, argument)
    }

    async fn write(
        &self,
        agent: &MemberAgent,
        client: ClientId,
        command: ClientCommand,
    ) -> Result<(), ClientError> {
        let value = self.next_value.fetch_add(1, Ordering::Relaxed);
        let expected = self.latest_value.load(Ordering::Relaxed);
        // A probe must only fail if its member cannot write.
        let wants_cas =
            command == ClientCommand::Cas || client.number != PROBE && !value.is_multiple_of(3);
        let is_cas = wants_cas && self.test.cas.is_some() && expected != 0;
        let function = match (is_cas, self.test.has_register()) {
            (true, _) => CAS,
            (false, true) => WRITE,
            (false, false) => ADD,
        };
        let operation = self.invoke(
            client,
            function,
            if is_cas { json!([expected, value]) } else { json!(value) },
        );
        let result = self.execute(agent, client, format!("{function} {value} {expected}")).await;
        match &result {
            Ok(_) => {
                self.latest_value.store(value, Ordering::Relaxed);
                self.progress.send_modify(|progress| progress.has_swapped |= is_cas);
                operation.ok();
            }
            Err(error) if error.had_no_effect => operation.fail(),
            Err(_) => drop(operation),
        }
        result.map(drop)
    }

    async fn read(&self, agent: &MemberAgent, client: ClientId) -> Result<(), ClientError> {
        let operation = self.invoke(client, READ, Value::Null);
        let output = match self.execute(agent, client, READ.to_owned()).await {
            Ok(output) => output,
            Err(error) => {
                operation.fail();
                return Err(error);
            }
        };
        let result = parse_read(&output, self.test.has_register());
        match &result {
            ReadResult::Set(values) => self.progress.send_modify(|progress| {
                progress.values_read += values.len();
                progress.members[client.member].values_in_read = values.len();
            }),
            ReadResult::Json(value) => {
                self.latest_value.store(value.as_u64().unwrap_or(0) as u32, Ordering::Relaxed);
            }
        }
        operation.returns(result);
        Ok(())
    }

    async fn execute(
        &self,
        agent: &MemberAgent,
        client: ClientId,
        line: String,
    ) -> Result<String, ClientError> {
        let unknown = |text| ClientError { had_no_effect: false, text };
        let answer = tokio::select! {
            answer = agent.ask(MemberRequest::Run { client: client.number, line }) => answer.map_err(|e| unknown(e.line()))?,
            timeout = self.time_out(client.member) => return Err(unknown(format!("timed out after {:.1} s", timeout.as_secs_f64()))),
        };
        if answer.code == Some(0) {
            return Ok(answer.output);
        }
        let said = if answer.errors.trim().is_empty() { &answer.output } else { &answer.errors };
        let said = harmless(format!("{:.500}", said.trim()).as_bytes()).replace('\n', " ");
        let text = match answer.code {
            Some(code) if said.is_empty() => format!("exit code {code}"),
            Some(code) => format!("exit code {code}: {said}"),
            None => said,
        };
        Err(ClientError { had_no_effect: answer.code == Some(NO_EFFECT), text })
    }

    /// The time starts again after a pause. What a server answers right after waking up is the point of pausing it.
    async fn time_out(&self, member: usize) -> Duration {
        loop {
            self.wait_for(Duration::MAX, |progress| !progress.members[member].is_paused).await;
            tokio::select! {
                timeout = self.time_out_from_now() => return timeout,
                _ = self.wait_for(Duration::MAX, |progress| progress.members[member].is_paused) => {}
            }
        }
    }

    async fn time_out_from_now(&self) -> Duration {
        let began = Instant::now();
        let mut timeouts = self.timeout.subscribe();
        loop {
            let timeout = *timeouts.borrow_and_update();
            if tokio::time::timeout_at(began + timeout, timeouts.changed()).await.is_err() {
                return timeout;
            }
        }
    }
}

/// Output that is not a list of numbers becomes a JSON string, which the checkers report as unexpected.
fn parse_read(output: &str, is_register: bool) -> ReadResult {
    let garbage = |text: &str| ReadResult::Json(harmless(format!("{text:.100}").as_bytes()).into());
    let lines = output.lines().map(str::trim).filter(|line| !line.is_empty());
    match lines.map(|line| line.parse().map_err(|_| line)).collect::<Result<Vec<u32>, _>>() {
        Err(line) => garbage(line),
        Ok(values) if !is_register => ReadResult::Set(values),
        Ok(values) if values.len() <= 1 => ReadResult::Json(json!(values.first())),
        Ok(_) => garbage(output),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blank_lines_are_skipped_and_other_text_is_kept() {
        for (output, is_register, expected) in [
            (" 2\r\n\r\n1", false, json!([2, 1])),
            ("1\nLOADING\n", false, json!("LOADING")),
            ("\n", true, json!(null)),
            ("7\n", true, json!(7)),
            ("7\n8", true, json!("7\n8")),
        ] {
            assert_eq!(json!(parse_read(output, is_register)), expected);
        }
    }
}
