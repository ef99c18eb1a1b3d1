//! Owns the VMM's REST interface: each request has a connection of its own and gets one answer (cloud-hypervisor's
//! `docs/api.md`). It must not know what the requests mean.

use std::io;
use std::time::Duration;

use serde_json::Value;

use crate::base::http::Request;
use crate::holder::backend::vmm;
use crate::holder::net::Network;

const REPLY_BYTES_MAX: usize = 1 << 20;

/// The client of the VMM's interface. Its socket's name exists only in the cluster's network namespace.
#[derive(Debug, Clone)]
pub(super) struct Api {
    network: Network,
    name: String,
    reply_timeout: Duration,
}

impl Api {
    pub(super) fn new(network: Network, name: String, reply_timeout: Duration) -> Self {
        Self { network, name, reply_timeout }
    }

    #[cfg(test)]
    pub(super) fn with_reply_timeout(&self, reply_timeout: Duration) -> Self {
        Self { reply_timeout, ..self.clone() }
    }

    /// Sends a request for an action.
    pub(super) async fn put(&self, action: &str, body: Option<Value>) -> io::Result<()> {
        self.put_with_timeout(self.reply_timeout, action, body).await
    }

    /// Sends a request for an action that may take that long.
    pub(super) async fn put_with_timeout(
        &self,
        reply_timeout: Duration,
        action: &str,
        body: Option<Value>,
    ) -> io::Result<()> {
        vmm::with_timeout(reply_timeout, self.exchange(action, body)).await
    }

    async fn exchange(&self, action: &str, body: Option<Value>) -> io::Result<()> {
        let stream = self.network.connect_local(&self.name).await?;
        let request = Request::put(format!("http://localhost/api/v1/{action}"))
            .header("accept", "application/json")
            .body(())
            .map_err(io::Error::other)?;
        let body = body.map_or_default(|body| body.to_string());
        let answer = crate::base::http::ask(stream, request, body.as_bytes()).await?;
        let status = answer.status();
        let words = answer.body(REPLY_BYTES_MAX).await?;
        if (200..300).contains(&status) { Ok(()) } else { Err(parse_error(status, &words)) }
    }
}

/// The VMM's own error: a list of texts, from the outermost to the cause.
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
