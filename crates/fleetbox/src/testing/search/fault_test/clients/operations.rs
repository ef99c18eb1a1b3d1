//! Carries out a client's operations through the member's agent, and records their outcomes.
//!
//! Each operation passes through four steps:
//!
//! 1. `begin_request` chooses its value, and records the invocation in the history.
//! 2. `execute` runs it as a shell command or sends it to a long-lived client, and waits for the answer or the timeout.
//! 3. `record_outcome` records the completion in the history.
//! 4. `update_progress` updates the counters that the run watches.
//!
//! The invocation is recorded before the request is sent, and the completion after the answer has arrived. The recorded
//! interval therefore always contains the real one, which the checkers rely on.
//!
//! The clients test either a *set*, to which each write adds a new number, or a *register*, whose single value each
//! write replaces. A *long-lived client* is a program of the user's that answers one request line after another. The
//! *probe* is a member's client for single commands, outside the continuous writes and reads.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

use super::progress::UnansweredRequest;
use super::{ClientCommand, ClientId, Clients, PROBE};
use crate::base::error::Result;
use crate::base::untrusted::console::harmless;
use crate::testing::search::agent::{MemberAgent, MemberRequest};
use crate::testing::search::check::{CAS, READ};
use crate::testing::search::history::{Operation, ReadResult};
use crate::testing::search::replies::{MemberAnswer, NO_EFFECT};

/// Stands for the absence of a value. Clients never write it, since they count up from at least 1.
const NO_VALUE: u32 = 0;
/// In a test with compare-and-set, a writer uses a plain write for one value in this many.
const PLAIN_WRITE_PERIOD: u32 = 3;

/// Why an operation did not succeed.
#[derive(Clone)]
pub(super) struct ClientError {
    /// The exit code, or `None` if there was no answer.
    code: Option<i32>,
    /// A short description that is safe to print.
    pub text: String,
    pub is_timeout: bool,
}

impl ClientError {
    fn timeout(timeout: Duration) -> Self {
        let text = format!("timed out after {:.1} s", timeout.as_secs_f64());
        Self { code: None, text, is_timeout: true }
    }

    /// Whether the client has declared that the operation definitely had no effect.
    fn had_no_effect(&self) -> bool {
        self.code == Some(NO_EFFECT)
    }
}

/// The output of a successful operation, or its error.
type ClientOutput = Result<String, ClientError>;

struct ClientRequest {
    /// The name of the user's command, which is also the operation's name in the history.
    function: &'static str,
    /// The value to write, or [`NO_VALUE`].
    value: u32,
    /// The value that a compare-and-set expects to find.
    expected: u32,
    /// The open entry in the history, unless the request is not recorded.
    operation: Option<Operation>,
}

impl ClientRequest {
    fn unrecorded(function: &'static str) -> Self {
        Self { function, value: NO_VALUE, expected: NO_VALUE, operation: None }
    }

    /// Returns the input line for `guest/cluster/client.sh`.
    fn shell_line(&self) -> String {
        if self.value == NO_VALUE {
            return self.function.to_owned();
        }
        format!("{} {} {}", self.function, self.value, self.expected)
    }

    /// Returns the input line for a long-lived client, without the request ID.
    fn long_lived_line(&self) -> String {
        match self.function {
            READ => "read".to_owned(),
            CAS => format!("cas {} {}", self.expected, self.value),
            _ => format!("write {}", self.value),
        }
    }
}

impl Clients<'_> {
    /// Runs the command once, and returns whether it succeeded.
    pub(super) async fn run(&self, client: ClientId, command: ClientCommand) -> bool {
        self.run_batch(client, command, 1).await
    }

    /// Runs the command `count` times, and returns whether every run succeeded. Only a long-lived client accepts a
    /// `count` above 1.
    pub(super) async fn run_batch(
        &self,
        client: ClientId,
        command: ClientCommand,
        count: usize,
    ) -> bool {
        let server = &self.servers.members[client.member];
        let Some(agent) = server.agent() else {
            // The VM is off, so nothing is sent or recorded, except that it cannot be the leader.
            self.history.note_leader(&server.label, false);
            return false;
        };

        // The whole batch is recorded as beginning now, although the client works through it in order. That only
        // widens each operation's interval, which can never make a correct system look wrong.
        let began = Instant::now();
        let requests = (0..count).map(|_| self.begin_request(client, command)).collect();

        let mut all_succeeded = true;
        let mut on_output = |request, output: ClientOutput| {
            all_succeeded &= output.is_ok();
            self.record_outcome(request, &output, began);
            self.update_progress(client, command, output.err(), began);
        };
        self.execute(&agent, client, requests, &mut on_output).await;
        all_succeeded
    }

    /// Reads on one member without recording it in the history. Returns `None` if the read fails.
    pub(super) async fn read_unrecorded(&self, member: usize) -> Option<ReadResult> {
        let agent = self.servers.members[member].agent()?;
        let mut result = None;
        let mut on_output =
            |_, output: ClientOutput| result = output.ok().map(|text| self.parse_output(&text));
        let requests = vec![ClientRequest::unrecorded(READ)];
        self.execute(&agent, ClientId { member, number: PROBE }, requests, &mut on_output).await;
        result
    }

    /// Records the invocation of an operation in the history.
    pub(super) fn invoke(&self, client: ClientId, function: &str, argument: Value) -> Operation {
        let label = Arc::clone(&self.servers.members[client.member].label);
        // The history needs a client number that is unique across all members.
        let unique_number = client.number * self.servers.members.len() + client.member;
        self.history.invoke_on(Some(label), unique_number as u32, function, argument)
    }

    /// Builds the request for a command. A read or a write is recorded as invoked.
    fn begin_request(&self, client: ClientId, command: ClientCommand) -> ClientRequest {
        match command {
            ClientCommand::Leader => ClientRequest::unrecorded("leader"),
            ClientCommand::Ready => ClientRequest::unrecorded("ready"),
            ClientCommand::Read => ClientRequest {
                operation: Some(self.invoke(client, READ, Value::Null)),
                ..ClientRequest::unrecorded(READ)
            },
            ClientCommand::Write | ClientCommand::Cas => self.begin_write(client, command),
        }
    }

    /// Builds a write of a new value, either as a plain write or as a compare-and-set.
    fn begin_write(&self, client: ClientId, command: ClientCommand) -> ClientRequest {
        let value = self.next_value.fetch_add(1, Ordering::Relaxed);
        let expected = self.latest_value.load(Ordering::Relaxed);

        // A compare-and-set can fail just because another client was faster. A probe's write must only fail if its
        // member cannot write, so only the writers mix the two kinds.
        let is_writers_cas_turn =
            client.number != PROBE && !value.is_multiple_of(PLAIN_WRITE_PERIOD);
        let wants_cas = command == ClientCommand::Cas || is_writers_cas_turn;
        let is_cas = wants_cas && self.test.has_cas() && expected != NO_VALUE;

        let function = if is_cas { CAS } else { self.test.write_function() };
        let argument = if is_cas { json!([expected, value]) } else { json!(value) };
        let operation = self.invoke(client, function, argument);
        ClientRequest { function, value, expected, operation: Some(operation) }
    }

    /// Whether the request goes to the long-lived client. Any other request runs as a shell command.
    fn uses_long_lived_client(&self, request: &ClientRequest) -> bool {
        if request.function == CAS {
            return self.test.load.has_client_cas;
        }
        let is_read_or_write =
            request.function == READ || request.function == self.test.write_function();
        is_read_or_write && self.test.load.client.is_some()
    }

    /// Sends the requests, and calls `on_output` for each answer as it arrives. All requests share one timeout.
    async fn execute(
        &self,
        agent: &MemberAgent,
        client: ClientId,
        mut requests: Vec<ClientRequest>,
        on_output: &mut (dyn FnMut(ClientRequest, ClientOutput) + Send),
    ) {
        // Only writes to a set come in batches, and only for a long-lived client. So the first request speaks for all.
        let timeout_min = self.read_time_allowance(&requests[0]);
        let mut timer = pin!(self.wait_for_timeout(client.member, timeout_min));

        if !self.uses_long_lived_client(&requests[0]) {
            // At the timeout, dropping the agent's request kills the command.
            let request = requests.remove(0);
            let run_command =
                MemberRequest::Run { client: client.number, line: request.shell_line() };
            let output = tokio::select! {
                answer = agent.request(run_command) => answer_to_output(answer, describe_exit_code),
                timeout = timer => Err(ClientError::timeout(timeout)),
            };
            on_output(request, output);
            return;
        }

        // A long-lived client keeps running after a timeout, and its late replies are ignored.
        let lines: Vec<_> = requests.iter().map(ClientRequest::long_lived_line).collect();
        let pending_answers = agent.send_lines(client.number, &lines);
        for (request, pending) in requests.into_iter().zip(pending_answers) {
            tokio::select! {
                // An answer that has already arrived counts, even if the time is up too.
                biased;
                answer = pending.answer() => on_output(request, answer_to_output(answer, describe_reply_code)),
                timeout = &mut timer => {
                    on_output(request, Err(ClientError::timeout(timeout)));
                    // Dropping the remaining requests records their outcomes as unknown.
                    return;
                }
            }
        }
    }

    /// Completes the request's operation in the history, and remembers what it has shown about the set or register.
    fn record_outcome(&self, request: ClientRequest, output: &ClientOutput, began: Instant) {
        // Without an exit code there was no reply. If that happens without any fault, the test blames the client.
        if let Err(ClientError { code: None, text, .. }) = output
            && self.uses_long_lived_client(&request)
        {
            self.progress.send_modify(|progress| {
                progress.unanswered_request =
                    Some(UnansweredRequest { began, reason: text.clone() });
            });
        }

        let Some(operation) = request.operation else { return };
        let is_read = request.function == READ;
        match output {
            Ok(text) if is_read => {
                let result = self.parse_output(text);
                self.note_read_result(&result, began);
                operation.returns(result);
            }
            Ok(_) => {
                self.latest_value.store(request.value, Ordering::Relaxed);
                if request.function == CAS {
                    self.progress.send_modify(|progress| progress.has_cas_succeeded = true);
                }
                operation.ok();
            }
            // A read never has an effect.
            Err(error) if is_read || error.had_no_effect() => operation.fail(),
            // Any other failed write may still take effect, so its outcome is unknown. Few clients can tell a refusal
            // from a timeout, and mistaking one for the other would accuse a correct system.
            Err(_) => drop(operation),
        }
    }

    /// Remembers the size of a set for the pacing, or the value of a register for the next compare-and-set.
    fn note_read_result(&self, result: &ReadResult, began: Instant) {
        match result {
            ReadResult::Set(values) => {
                self.progress
                    .send_modify(|progress| progress.set.note_read(values.len(), began.elapsed()));
            }
            ReadResult::Json(json) => {
                let value = json.as_u64().map_or(NO_VALUE, |number| number as u32);
                self.latest_value.store(value, Ordering::Relaxed);
            }
        }
    }

    fn parse_output(&self, output: &str) -> ReadResult {
        if self.test.load.client.is_some() {
            parse_read_reply(output, self.test.has_register())
        } else {
            parse_read(output, self.test.has_register())
        }
    }

    /// Counts a command that has ended. `error` is `None` if it succeeded.
    fn update_progress(
        &self,
        client: ClientId,
        command: ClientCommand,
        error: Option<ClientError>,
        began: Instant,
    ) {
        let has_succeeded = error.is_none();
        let had_no_effect = error.as_ref().is_some_and(ClientError::had_no_effect);
        let may_have_grown_set =
            command == ClientCommand::Write && !self.test.has_register() && !had_no_effect;

        // If only the leader accepts reads or writes, each of those operations also shows who leads.
        if self.leader_command == Some(command) {
            self.history.note_leader(&self.servers.members[client.member].label, has_succeeded);
        }

        self.progress.send_modify(|progress| {
            progress.operations += 1;
            if may_have_grown_set {
                progress.set.note_write(progress.is_preloading);
            }
            let member = &mut progress.members[client.member];
            member.errors[command as usize] = error;
            if !has_succeeded {
                return;
            }

            progress.slowest_success = progress.slowest_success.max(began.elapsed());
            // Operations can complete out of order, so keep the latest start.
            if command == ClientCommand::Read {
                member.has_read = true;
                progress.last_read_began = progress.last_read_began.max(Some(began));
            } else if command == ClientCommand::Write {
                progress.acknowledged += 1;
                member.last_write_began = member.last_write_began.max(Some(began));
            }
        });
    }

    /// Returns a lower bound for the request's timeout. The default operation timeout was measured on a small set, so a
    /// read of a larger one gets more time. A timeout that the user has set is never extended.
    fn read_time_allowance(&self, request: &ClientRequest) -> Duration {
        if request.function == READ && self.test.operation_timeout.is_none() {
            self.progress.borrow().set.time_for_read()
        } else {
            Duration::ZERO
        }
    }

    /// Waits until an operation on this member has timed out, and returns the timeout that applied.
    ///
    /// The timer stops while the member's VM is paused, and starts from zero afterwards. The purpose of a pause is to
    /// see what the server answers right after waking up, so the waiting operations must survive it.
    async fn wait_for_timeout(&self, member: usize, at_least: Duration) -> Duration {
        loop {
            self.wait_for(Duration::MAX, |progress| !progress.members[member].is_paused).await;
            tokio::select! {
                timeout = self.wait_for_timeout_from_now(at_least) => return timeout,
                _ = self.wait_for(Duration::MAX, |progress| progress.members[member].is_paused) => {}
            }
        }
    }

    /// Sleeps for the operation timeout, which may change meanwhile, and returns its final value.
    async fn wait_for_timeout_from_now(&self, at_least: Duration) -> Duration {
        let began = Instant::now();
        let mut timeouts = self.timeout.subscribe();
        loop {
            let timeout = at_least.max(*timeouts.borrow_and_update());
            let has_expired =
                tokio::time::timeout_at(began + timeout, timeouts.changed()).await.is_err();
            if has_expired {
                return timeout;
            }
        }
    }
}

pub(super) fn describe_exit_code(code: i32) -> String {
    format!("exit code {code}")
}

/// Returns the word in a long-lived client's reply that `replies.rs` has converted to this exit code.
pub(super) fn describe_reply_code(code: i32) -> String {
    let word = if code == NO_EFFECT { "fail" } else { "unknown" };
    word.to_owned()
}

/// Converts the agent's answer to the operation's output or error. `describe_code` names a failure's exit code.
pub(super) fn answer_to_output(
    answer: Result<MemberAnswer>,
    describe_code: fn(i32) -> String,
) -> ClientOutput {
    let answer =
        answer.map_err(|e| ClientError { code: None, text: e.line(), is_timeout: false })?;
    if answer.code == Some(0) {
        return Ok(answer.output);
    }

    // The message comes from the guest, so it is reduced to one short line that is safe to print.
    let raw_message = if answer.errors.trim().is_empty() { &answer.output } else { &answer.errors };
    let message = harmless(format!("{:.500}", raw_message.trim()).as_bytes()).replace('\n', " ");
    let text = match answer.code.map(describe_code) {
        Some(code) if message.is_empty() => code,
        Some(code) => format!("{code}: {message}"),
        None => message,
    };
    Err(ClientError { code: answer.code, text, is_timeout: false })
}

/// Parses a long-lived client's reply to a read, which contains all values on one line.
pub(super) fn parse_read_reply(values: &str, is_register: bool) -> ReadResult {
    parse_read(&values.replace([' ', '\t'], "\n"), is_register)
}

/// Parses a read command's output, which contains one number on each line. Any other output becomes a JSON string,
/// which the checkers report as an unexpected value.
fn parse_read(output: &str, is_register: bool) -> ReadResult {
    let mut values: Vec<u32> = Vec::new();
    for line in output.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let Ok(value) = line.parse() else { return unparsable(line) };
        values.push(value);
    }

    if !is_register {
        return ReadResult::Set(values);
    }
    match values[..] {
        [] => ReadResult::Json(Value::Null),
        [value] => ReadResult::Json(json!(value)),
        _ => unparsable(output),
    }
}

fn unparsable(text: &str) -> ReadResult {
    ReadResult::Json(harmless(format!("{text:.100}").as_bytes()).into())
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
