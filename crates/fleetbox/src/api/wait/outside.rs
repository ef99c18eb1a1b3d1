//! Owns the conditions that are checked from outside the guest: ports, HTTP and the console. It must not run anything
//! in the guest.

use std::time::Duration;

use regex_lite::Regex;

use super::sudo_lines::SudoLines;
use super::{Http, LastSeen};
use crate::api::vm::Vm;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::http::Request;
use crate::base::timeouts;
use crate::base::untrusted::console::LineCutter;
use crate::model::request::LogKind;

/// How long an HTTP server may take to answer before it is asked again.
const HTTP_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The most bytes of a console that are read at a time.
const READ_BYTES_MAX: u64 = 1024 * 1024;

/// Looks at a guest until the condition holds, that is, until `look` returns no observation. Errors that may go away by
/// themselves are observations, too. All others end the wait.
pub(super) async fn until<F>(seen: &LastSeen, mut look: impl FnMut() -> F) -> Result<()>
where
    F: Future<Output = Result<Option<String>>>,
{
    let mut backoff = timeouts::CONDITION_POLL;
    loop {
        match look().await {
            Ok(None) => return Ok(()),
            Ok(Some(observed)) => seen.set(&observed),
            Err(e) => tolerate_transient(e, seen)?,
        }
        backoff.pause().await;
    }
}

/// Notes errors that may go away by themselves. All others end the wait.
pub(super) fn tolerate_transient(error: Error, seen: &LastSeen) -> Result<()> {
    use ErrorKind as K;
    match error.kind() {
        K::Connect | K::ConnectionLost | K::TimedOut => {
            seen.set(&error.report());
            Ok(())
        }
        _ => Err(error),
    }
}

pub(super) async fn port(vm: &Vm, port: u16, seen: &LastSeen) -> Result<()> {
    poll_until(seen, || async move { vm.dial(port).await.map(|_| None) }).await
}

pub(super) fn validate_http(http: &Http) -> Result<()> {
    let visible = http.path.bytes().all(|b| (0x21..=0x7e).contains(&b));
    if http.port > 0 && http.path.starts_with('/') && visible && (100..600).contains(&http.status) {
        return Ok(());
    }
    let what = format!(
        "cannot wait for status {} of port {} {}",
        http.status,
        http.port,
        http.path.escape_debug()
    );
    Err(Error::new(ErrorKind::InvalidSpec, what)
        .hint("use a valid port, a path that starts with `/` and has no spaces, and a status from 100 to 599"))
}

pub(super) async fn http(vm: &Vm, wanted: &Http, seen: &LastSeen) -> Result<()> {
    poll_until(seen, || async move {
        let answer = tokio::time::timeout(HTTP_RESPONSE_TIMEOUT, request_status(vm, wanted)).await;
        Ok(match answer.unwrap_or_else(|_| Ok(Err("connected, but no response".to_owned())))? {
            Ok(status) if status == wanted.status => None,
            Ok(status) => Some(format!("status {status}")),
            Err(why) => Some(why),
        })
    })
    .await
}

/// The status of the answer, or why there is none although the port is open.
async fn request_status(vm: &Vm, wanted: &Http) -> Result<std::result::Result<u16, String>> {
    let stream = vm.dial(wanted.port).await?;
    let request = Request::get(format!("http://{}:{}{}", vm.address(), wanted.port, wanted.path))
        .header("user-agent", "fleetbox")
        .body(())
        .map_err(|e| Error::new(ErrorKind::InvalidSpec, "cannot write the request").source(e))?;
    let answer = crate::base::http::ask(stream, request, &[]).await;
    Ok(answer.map(|answer| answer.status()).map_err(|e| format!("no HTTP response: {e}")))
}

pub(super) async fn console(vm: &Vm, pattern: &Regex, seen: &LastSeen) -> Result<()> {
    let mut backoff = timeouts::CONDITION_POLL;
    let (mut offset, mut lines) = (0, LineCutter::default());
    // journald may be set to forward its messages to the console.
    let mut sudo_lines = SudoLines::new(&vm.record().user, pattern.as_str());
    loop {
        let bytes = vm.log(LogKind::Console, &mut offset, READ_BYTES_MAX).await?;
        let (mut last, mut holds) = (String::new(), false);
        let mut look = |line: &str| {
            holds |= !sudo_lines.is_own(line.trim_start()) && pattern.is_match(line);
            if !line.is_empty() {
                line.clone_into(&mut last);
            }
        };
        lines.take(&bytes, &mut look);
        look(&lines.unfinished());
        if holds {
            return Ok(());
        }
        if !bytes.is_empty() {
            seen.set(&last);
            backoff = timeouts::CONDITION_POLL;
        } else if vm.state().await? == crate::State::Stopped {
            // A VM that has ended writes nothing more.
            return Err(super::wait_failed("the VM is not running, and no console line matches"));
        } else {
            backoff.pause().await;
        }
    }
}
