//! Waits for the conditions that the host can check without running anything in the guest: an open port, an HTTP
//! status, and a line on the console. Each check stores what it saw instead in `seen`, for the error after a timeout.

use std::time::Duration;

use regex_lite::Regex;

use super::Http;
use super::poll::{ConditionCheck, LastSeen, poll_until, wait_failed};
use super::sudo_lines::SudoLines;
use crate::api::vm::Vm;
use crate::api::vm::info::State;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::http::Request;
use crate::base::timeouts;
use crate::base::untrusted::console::LineCutter;
use crate::model::request::LogKind;

/// How long an HTTP server may take to respond before the request is repeated.
const HTTP_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The size limit of one read from the console log.
const READ_BYTES_MAX: u64 = 1024 * 1024;

pub(super) async fn port(vm: &Vm, port: u16, seen: &LastSeen) -> Result<()> {
    // A closed port gives a `Connect` error, which `poll_until` retries.
    poll_until(seen, || async move { vm.dial(port).await.map(|_| ConditionCheck::Met) }).await
}

pub(super) fn validate_http(http: &Http) -> Result<()> {
    let is_path_valid =
        http.path.starts_with('/') && http.path.bytes().all(|byte| byte.is_ascii_graphic());
    let is_status_valid = (100..600).contains(&http.status);
    if http.port > 0 && is_path_valid && is_status_valid {
        return Ok(());
    }

    let message = format!(
        "cannot wait for status {} of port {} {}",
        http.status,
        http.port,
        http.path.escape_debug()
    );
    Err(Error::new(ErrorKind::InvalidSpec, message)
        .hint("use a valid port, a path that starts with `/` and has no spaces, and a status from 100 to 599"))
}

pub(super) async fn http(vm: &Vm, wanted: &Http, seen: &LastSeen) -> Result<()> {
    poll_until(seen, || async move {
        match tokio::time::timeout(HTTP_RESPONSE_TIMEOUT, check_status(vm, wanted)).await {
            Ok(check) => check,
            Err(_) => Ok(ConditionCheck::NotYet("connected, but no response".to_owned())),
        }
    })
    .await
}

/// Sends one `GET` request, and compares the status of the response with the wanted one.
async fn check_status(vm: &Vm, wanted: &Http) -> Result<ConditionCheck> {
    let stream = vm.dial(wanted.port).await?;
    let request = Request::get(format!("http://{}:{}{}", vm.address(), wanted.port, wanted.path))
        .header("user-agent", "fleetbox")
        .body(())
        .map_err(|e| Error::new(ErrorKind::InvalidSpec, "cannot write the request").source(e))?;

    // A server that is still starting may accept the connection and then close it, so a broken response only means "not
    // yet".
    let check = match crate::base::http::ask(stream, request, &[]).await {
        Ok(response) if response.status() == wanted.status => ConditionCheck::Met,
        Ok(response) => ConditionCheck::NotYet(format!("status {}", response.status())),
        Err(e) => ConditionCheck::NotYet(format!("no HTTP response: {e}")),
    };
    Ok(check)
}

/// Reads the console log from its beginning, and follows it until a line matches.
pub(super) async fn console(vm: &Vm, pattern: &Regex, seen: &LastSeen) -> Result<()> {
    let mut backoff = timeouts::CONDITION_POLL;
    let mut offset = 0;
    let mut lines = LineCutter::default();
    // journald may be set to forward its messages to the console, including sudo's log of fleetbox's own commands.
    let mut sudo_lines = SudoLines::new(&vm.record().user, pattern.as_str());
    let mut has_stopped = false;
    loop {
        let bytes = vm.log(LogKind::Console, &mut offset, READ_BYTES_MAX).await?;

        let mut last_line = String::new();
        let mut has_match = false;
        let mut check_line = |line: &str| {
            if !sudo_lines.is_own(line.trim_start()) && pattern.is_match(line) {
                has_match = true;
            }
            if !line.is_empty() {
                line.clone_into(&mut last_line);
            }
        };
        lines.take(&bytes, &mut check_line);
        // A prompt such as "login: " is not followed by a newline, so the incomplete last line counts too.
        check_line(&lines.unfinished());
        if has_match {
            return Ok(());
        }

        if !bytes.is_empty() {
            // More output may be waiting, so read on without a pause.
            seen.set(&last_line);
            backoff = timeouts::CONDITION_POLL;
        } else if has_stopped {
            return Err(wait_failed("the VM is not running, and no console line matches"));
        } else if vm.state().await? == State::Stopped {
            // The guest may have written its last lines since the read above, so read once more before failing.
            has_stopped = true;
        } else {
            backoff.pause().await;
        }
    }
}
