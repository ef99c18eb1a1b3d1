//! A minimal client for cloud-hypervisor's REST API (its `docs/api.md`).
//!
//! Each request is an HTTP PUT on a new connection, and only its success or error is returned. The callers choose the
//! actions, such as `vm.pause`.

use std::io;
use std::time::Duration;

use serde_json::Value;

use crate::base::http::Request;
use crate::holder::backend::vmm;
use crate::holder::net::Network;

/// The VMM is not trusted, so it must not be able to fill this process's memory with a reply.
const REPLY_BYTES_MAX: usize = 1 << 20;

/// The client for one VMM. It connects through `network`, because the API socket is an abstract one whose name only
/// exists in the cluster's network namespace.
#[derive(Debug, Clone)]
pub(super) struct Api {
    network: Network,
    socket_name: String,
    reply_timeout: Duration,
}

impl Api {
    pub(super) fn new(network: Network, socket_name: String, reply_timeout: Duration) -> Self {
        Self { network, socket_name, reply_timeout }
    }

    #[cfg(test)]
    pub(super) fn with_reply_timeout(&self, reply_timeout: Duration) -> Self {
        Self { reply_timeout, ..self.clone() }
    }

    /// Requests an action, with the timeout that was given to `new`.
    pub(super) async fn put(&self, action: &str, body: Option<Value>) -> io::Result<()> {
        self.put_with_timeout(self.reply_timeout, action, body).await
    }

    /// Requests an action that may take as long as `reply_timeout`.
    pub(super) async fn put_with_timeout(
        &self,
        reply_timeout: Duration,
        action: &str,
        body: Option<Value>,
    ) -> io::Result<()> {
        vmm::with_timeout(reply_timeout, self.exchange(action, body)).await
    }

    async fn exchange(&self, action: &str, body: Option<Value>) -> io::Result<()> {
        let stream = self.network.connect_local(&self.socket_name).await?;
        let request = Request::put(format!("http://localhost/api/v1/{action}"))
            .header("accept", "application/json")
            .body(())
            .map_err(io::Error::other)?;
        let body = body.map_or_default(|body| body.to_string());
        let response = crate::base::http::ask(stream, request, body.as_bytes()).await?;
        let status = response.status();
        let response_body = response.body(REPLY_BYTES_MAX).await?;
        let is_success = (200..300).contains(&status);
        if is_success { Ok(()) } else { Err(parse_error(status, &response_body)) }
    }
}

/// Converts an error response. Its body is a JSON list of messages, from the outermost error to the root cause. The VMM
/// is not trusted, so their control characters are escaped before they can reach a terminal.
fn parse_error(status: u16, body: &[u8]) -> io::Error {
    let chain: Vec<String> = serde_json::from_slice(body).unwrap_or_default();
    if chain.is_empty() {
        return io::Error::other(format!("the VMM responded with status {status}"));
    }
    io::Error::other(crate::base::untrusted::console::harmless(chain.join(": ").as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_told_in_the_vmms_words() {
        let body = br#"["Error from API","The VM could not be paused"]"#;
        assert_eq!(
            parse_error(500, &body[..]).to_string(),
            "Error from API: The VM could not be paused"
        );
        assert_eq!(parse_error(404, &b""[..]).to_string(), "the VMM responded with status 404");
    }
}
