//! Carries out operations, as commands or through a long-lived client, and records them in the history.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

use super::{ClientCommand, ClientId, Clients, PROBE, UnansweredRequest};
use crate::base::error::Result;
use crate::base::untrusted::console::harmless;
use crate::testing::search::agent::{MemberAgent, MemberRequest};
use crate::testing::search::check::{CAS, READ};
use crate::testing::search::history::{Operation, ReadResult};
use crate::testing::search::replies::{MemberAnswer, NO_EFFECT};

#[derive(Clone)]
pub(super) struct ClientError {
    /// `None` if there was no answer.
    code: Option<i32>,
    pub text: String,
    pub is_timeout: bool,
}

impl ClientError {
    fn timeout(timeout: Duration) -> Self {
        let text = format!("timed out after {:.1} s", timeout.as_secs_f64());
        Self { code: None, text, is_timeout: true }
    }
}

type ClientOutput = Result<String, ClientError>;

struct ClientRequest {
    /// The name of the command, and of the operation in the history.
    function: &'static str,
    value: u32,
    expected: u32,
    operation: Option<Operation>,
}

impl ClientRequest {
    fn unrecorded(function: &'static str) -> Self {
        Self { function, value: 0, expected: 0, operation: None }
    }

    fn shell_line(&self) -> String {
        match self {
            Self { function, value: 0, .. } => (*function).to_owned(),
            Self { function, value, expected, .. } => format!("{function} {value} {expected}"),
        }
    }

    fn long_lived_line(&self) -> String {
        match self.function {
            READ => "read".to_owned(),
            CAS => format!("cas {} {}", self.expected, self.value),
            _ => format!("write {}", self.value),
        }
    }
}

impl Clients<'_> {
    pub(super) async fn run(&self, client: ClientId, command: ClientCommand) -> bool {
        self.run_batch(client, command, 1).await
    }

    /// Returns whether all have succeeded. Only a long-lived client takes several. They all begin now as far as the history is
    /// concerned, which can never make a correct system look wrong.
    pub(super) async fn run_batch(
        &self,
        client: ClientId,
        command: ClientCommand,
        count: usize,
    ) -> bool {
        let server = &self.servers.members[client.member];
        let Some(agent) = server.agent() else {
            self.history.note_leader(&server.label, false);
            return false;
        };
        let began = Instant::now();
        let requests = (0..count).map(|_| self.begin_request(client, command)).collect();
        let mut all_succeeded = true;
        let mut on_output = |request, output: ClientOutput| {
            all_succeeded &= output.is_ok();
            self.record(request, &output, began);
            self.update_progress(client, command, output.err(), began);
        };
        self.execute(&agent, client, requests, &mut on_output).await;
        all_succeeded
    }

    /// A read that the checkers do not see.
    pub(super) async fn read_unrecorded(&self, member: usize) -> Option<ReadResult> {
        let agent = self.servers.members[member].agent()?;
        let mut result = None;
        let mut on_output =
            |_, output: ClientOutput| result = output.ok().map(|text| self.parse(&text));
        let requests = vec![ClientRequest::unrecorded(READ)];
        self.execute(&agent, ClientId { member, number: PROBE }, requests, &mut on_output).await;
        result
    }

    pub(super) fn invoke(&self, client: ClientId, function: &str, argument: Value) -> Operation {
        let label = Arc::clone(&self.servers.members[client.member].label);
        let number = client.number * self.servers.members.len() + client.member;
        self.history.invoke_on(Some(label), number as u32, function, argument)
    }

    fn begin_request(&self, client: ClientId, command: ClientCommand) -> ClientRequest {
        match command {
            ClientCommand::Leader => ClientRequest::unrecorded("leader"),
            ClientCommand::Ready => ClientRequest::unrecorded("ready"),
            ClientCommand::Read => ClientRequest {
                operation: Some(self.invoke(client, READ, Value::Null)),
                ..ClientRequest::unrecorded(READ)
            },
            ClientCommand::Write | ClientCommand::Cas => {
                let value = self.next_value.fetch_add(1, Ordering::Relaxed);
                let expected = self.latest_value.load(Ordering::Relaxed);
                // A probe must only fail if its member cannot write.
                let wants_cas = command == ClientCommand::Cas
                    || client.number != PROBE && !value.is_multiple_of(3);
                let is_cas = wants_cas && self.test.has_cas() && expected != 0;
                let function = if is_cas { CAS } else { self.test.write_function() };
                let argument = if is_cas { json!([expected, value]) } else { json!(value) };
                ClientRequest {
                    function,
                    value,
                    expected,
                    operation: Some(self.invoke(client, function, argument)),
                }
            }
        }
    }

    fn uses_long_lived_client(&self, request: &ClientRequest) -> bool {
        match request.function {
            CAS => self.test.load.has_client_cas,
            function => {
                self.test.load.client.is_some()
                    && [READ, self.test.write_function()].contains(&function)
            }
        }
    }

    /// The requests share one timeout.
    async fn execute(
        &self,
        agent: &MemberAgent,
        client: ClientId,
        mut requests: Vec<ClientRequest>,
        on_output: &mut (dyn FnMut(ClientRequest, ClientOutput) + Send),
    ) {
        let mut time_out =
            pin!(self.wait_for_timeout(client.member, self.read_time_allowance(&requests[0])));
        if !self.uses_long_lived_client(&requests[0]) {
            let request = requests.remove(0);
            let output = tokio::select! {
                answer = agent.request(MemberRequest::Run { client: client.number, line: request.shell_line() }) => answer_to_output(answer, describe_exit_code),
                timeout = time_out => Err(ClientError::timeout(timeout)),
            };
            return on_output(request, output);
        }
        let lines: Vec<_> = requests.iter().map(ClientRequest::long_lived_line).collect();
        for (request, pending) in requests.into_iter().zip(agent.send_lines(client.number, &lines))
        {
            tokio::select! {
                biased;
                answer = pending.answer() => on_output(request, answer_to_output(answer, describe_reply_code)),
                // Dropping the other requests records their outcomes as unknown.
                timeout = &mut time_out => return on_output(request, Err(ClientError::timeout(timeout))),
            }
        }
    }

    fn record(&self, request: ClientRequest, output: &ClientOutput, began: Instant) {
        if let Err(ClientError { code: None, text, .. }) = output
            && self.uses_long_lived_client(&request)
        {
            self.progress.send_modify(|progress| {
                progress.unanswered_request =
                    Some(UnansweredRequest { began, reason: text.clone() });
            });
        }
        let Some(operation) = request.operation else { return };
        match output {
            Ok(text) if request.function == READ => {
                let result = self.parse(text);
                match &result {
                    ReadResult::Set(values) => self.progress.send_modify(|progress| {
                        progress.set.note_read(values.len(), began.elapsed());
                    }),
                    ReadResult::Json(value) => self
                        .latest_value
                        .store(value.as_u64().unwrap_or(0) as u32, Ordering::Relaxed),
                }
                operation.returns(result);
            }
            Ok(_) => {
                self.latest_value.store(request.value, Ordering::Relaxed);
                if request.function == CAS {
                    self.progress.send_modify(|progress| progress.has_cas_succeeded = true);
                }
                operation.ok();
            }
            Err(error) if request.function == READ || error.code == Some(NO_EFFECT) => {
                operation.fail();
            }
            Err(_) => drop(operation),
        }
    }

    fn parse(&self, output: &str) -> ReadResult {
        if self.test.load.client.is_some() {
            parse_read_reply(output, self.test.has_register())
        } else {
            parse_read(output, self.test.has_register())
        }
    }

    fn update_progress(
        &self,
        client: ClientId,
        command: ClientCommand,
        error: Option<ClientError>,
        began: Instant,
    ) {
        let has_succeeded = error.is_none();
        let may_have_added = command == ClientCommand::Write
            && !self.test.has_register()
            && error.as_ref().is_none_or(|error| error.code != Some(NO_EFFECT));
        if self.leader == Some(command) {
            self.history.note_leader(&self.servers.members[client.member].label, has_succeeded);
        }
        self.progress.send_modify(|progress| {
            let member = &mut progress.members[client.member];
            member.errors[command as usize] = error;
            if has_succeeded && command == ClientCommand::Read {
                member.has_read = true;
                progress.last_read_began = progress.last_read_began.max(Some(began));
            }
            progress.operations += 1;
            if may_have_added {
                progress.set.note_write(progress.is_preloading);
            }
            if has_succeeded {
                progress.slowest_success = progress.slowest_success.max(began.elapsed());
            }
            if has_succeeded && command == ClientCommand::Write {
                progress.acknowledged += 1;
                member.last_write_began = member.last_write_began.max(Some(began));
            }
        });
    }

    /// The operation timeout was measured on a small set, so a read of a larger one gets more time.
    fn read_time_allowance(&self, request: &ClientRequest) -> Duration {
        let grows = request.function == READ && self.test.operation_timeout.is_none();
        if grows { self.progress.borrow().set.time_for_read() } else { Duration::ZERO }
    }

    /// The time starts again after a pause. What a server answers right after waking up is the point of pausing it.
    async fn wait_for_timeout(&self, member: usize, at_least: Duration) -> Duration {
        loop {
            self.wait_for(Duration::MAX, |progress| !progress.members[member].is_paused).await;
            tokio::select! {
                timeout = self.wait_for_timeout_from_now(at_least) => return timeout,
                _ = self.wait_for(Duration::MAX, |progress| progress.members[member].is_paused) => {}
            }
        }
    }

    async fn wait_for_timeout_from_now(&self, at_least: Duration) -> Duration {
        let began = Instant::now();
        let mut timeouts = self.timeout.subscribe();
        loop {
            let timeout = at_least.max(*timeouts.borrow_and_update());
            if tokio::time::timeout_at(began + timeout, timeouts.changed()).await.is_err() {
                return timeout;
            }
        }
    }
}

pub(super) fn describe_exit_code(code: i32) -> String {
    format!("exit code {code}")
}

pub(super) fn describe_reply_code(code: i32) -> String {
    if code == NO_EFFECT { "fail" } else { "unknown" }.to_owned()
}

pub(super) fn answer_to_output(
    answer: Result<MemberAnswer>,
    name_code: fn(i32) -> String,
) -> ClientOutput {
    let answer =
        answer.map_err(|e| ClientError { code: None, text: e.line(), is_timeout: false })?;
    if answer.code == Some(0) {
        return Ok(answer.output);
    }
    let said = if answer.errors.trim().is_empty() { &answer.output } else { &answer.errors };
    let said = harmless(format!("{:.500}", said.trim()).as_bytes()).replace('\n', " ");
    let text = match answer.code.map(name_code) {
        Some(code) if said.is_empty() => code,
        Some(code) => format!("{code}: {said}"),
        None => said,
    };
    Err(ClientError { code: answer.code, text, is_timeout: false })
}

/// A long-lived client puts all values on one line.
pub(super) fn parse_read_reply(values: &str, is_register: bool) -> ReadResult {
    parse_read(&values.replace([' ', '\t'], "\n"), is_register)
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
