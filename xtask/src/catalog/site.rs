//! Fetches small text files over HTTP, from the publishers' sites or from a mirror of them.

use std::time::Duration;

use crate::failure::{Failure, Outcome};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// An HTTP client that redirects all requests to the mirror, if there is one.
pub(super) struct Site {
    agent: ureq::Agent,
    mirror: Option<String>,
}

impl Site {
    pub(super) fn new(mirror: Option<&str>) -> Outcome<Self> {
        if let Some(mirror) = mirror
            && !(mirror.starts_with("http://") || mirror.starts_with("https://"))
        {
            return Err(Failure::new(format!("cannot use the mirror {mirror}"))
                .hint("give a base URL such as http://mirror.example/images"));
        }

        #[expect(
            deprecated,
            reason = "ring lacks post-quantum key exchange, which public files do not need; aws-lc is a second library"
        )]
        let ring = rustls::crypto::ring::default_provider().into();
        let tls = ureq::tls::TlsConfig::builder().unversioned_rustls_crypto_provider(ring);
        let config = ureq::Agent::config_builder()
            .tls_config(tls.build())
            .user_agent(concat!("fleetbox/", env!("CARGO_PKG_VERSION")))
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_recv_response(Some(STALL_TIMEOUT))
            .timeout_per_read(Some(STALL_TIMEOUT))
            .build();
        Ok(Self {
            agent: config.new_agent(),
            mirror: mirror.map(|mirror| mirror.trim_end_matches('/').to_owned()),
        })
    }

    /// Fetches a page or another small file. Returns `None` if it does not exist.
    pub(super) fn fetch_text(&self, url: &str) -> Outcome<Option<String>> {
        let url = self.apply_mirror(url);
        let mut body = match self.agent.get(&url).call() {
            Ok(response) => response.into_body(),
            Err(ureq::Error::StatusCode(404)) => return Ok(None),
            Err(e) => return Err(fetch_error(&url, &e)),
        };
        let text = body.read_to_string().map_err(|e| fetch_error(&url, &e))?;
        Ok(Some(text))
    }

    /// Replaces the URL's scheme and host with the mirror, if there is one.
    fn apply_mirror(&self, url: &str) -> String {
        let Some(mirror) = &self.mirror else { return url.to_owned() };
        // In `https://host/path`, the path begins after the third slash.
        let path = url.splitn(4, '/').nth(3).unwrap_or_default();
        format!("{mirror}/{path}")
    }
}

fn fetch_error(url: &str, cause: &dyn std::error::Error) -> Failure {
    Failure::context(format!("cannot fetch {url}"))(cause)
        .hint("try again later, or give --mirror a copy of the site")
}
