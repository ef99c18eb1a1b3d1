//! Lets guests reach the internet from a host that only reaches it through an HTTP proxy.
//!
//! Such a host may be unable to resolve public names, but a guest needs an address to connect to. So the DNS server
//! gives it a placeholder address. When the guest connects there, `egress` maps the address back to the name, and opens
//! a tunnel with `CONNECT` (RFC 9110, 9.3.6). The DNS server and `egress` also enforce the egress policy, so this file
//! does not.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};

use data_encoding::BASE64;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use ureq::{Proxy, ProxyProtocol};

use crate::base::env;
use crate::base::mutex::unpoisoned;
use crate::model::policy::is_host_name;
use crate::model::special::is_public;

/// Placeholder addresses count up from here. 198.18.0.0/16 is reserved for benchmarks (RFC 2544), so they do not
/// collide with addresses on the internet.
const FIRST_PLACEHOLDER: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
/// The limit on placeholders, far above what a test needs.
const NAMES_MAX: usize = 4096;
/// The size limit of the proxy's status line and response headers.
const HEAD_BYTES_MAX: usize = 16 * 1024;

/// The host's proxy for outgoing connections. Clones share the names.
#[derive(Debug, Clone)]
pub(crate) struct HostProxy(Arc<HostProxyInner>);

#[derive(Debug)]
struct HostProxyInner {
    proxy: Proxy,
    /// The environment's proxy settings, used only for their `NO_PROXY` list.
    exceptions: Option<Proxy>,
    /// The names that have a placeholder. A name's index is its offset from [`FIRST_PLACEHOLDER`]. Names are never
    /// removed, so an address that a guest has cached keeps its meaning.
    names: Mutex<Vec<String>>,
}

fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host.eq_ignore_ascii_case("localhost") || address.is_ok_and(|address| address.is_loopback())
}

impl HostProxy {
    /// Returns the environment's HTTPS proxy. If that proxy cannot be used, logs why and returns `None`.
    pub(crate) fn from_env() -> Option<Self> {
        let url = env::proxy("https").unwrap_or_else(|e| {
            log::warn!("guests do not use the host's proxy: {}", e.report());
            None
        })?;
        match Proxy::new(&url) {
            // The proxy resolves names itself, so one that runs on this host could connect guests to the host's
            // loopback.
            Ok(proxy) if is_loopback(proxy.host()) => {
                log::warn!(
                    "guests do not use the host's proxy, because it runs on the host itself; expose its port with `host_port`, and set its address with `proxy`"
                );
                None
            }
            Ok(proxy) if proxy.protocol() == ProxyProtocol::Http => {
                Some(Self::new(proxy, Proxy::try_from_env()))
            }
            _ => {
                log::warn!(
                    "guests do not use the host's proxy: its URL is not of the form http://host:port"
                );
                None
            }
        }
    }

    fn new(proxy: Proxy, exceptions: Option<Proxy>) -> Self {
        Self(Arc::new(HostProxyInner { proxy, exceptions, names: Mutex::default() }))
    }

    /// Whether `NO_PROXY` covers the name or address. A host that is invalid in a URL also counts as covered.
    fn matches_no_proxy(&self, host: &str) -> bool {
        let Ok(uri) = format!("https://{host}/").parse() else { return true };
        self.0.exceptions.as_ref().is_some_and(|exceptions| exceptions.is_no_proxy(&uri))
    }

    /// Returns the name's placeholder address. With `allocate`, an eligible name that has none gets one.
    pub(super) fn placeholder(&self, name: &str, allocate: bool) -> Option<Ipv4Addr> {
        let mut names = unpoisoned(&self.0.names);
        let mut index = names.iter().position(|known| known == name);
        // The guest chooses the name, and it ends up in a `CONNECT` request. `is_host_name` keeps out line breaks, and
        // addresses in disguise such as `0x7f.1`. `is_public` keeps out single labels and private domains, which name
        // nothing on the internet.
        if index.is_none()
            && allocate
            && names.len() < NAMES_MAX
            && is_public(name)
            && is_host_name(name)
            && !self.matches_no_proxy(name)
        {
            index = Some(names.len());
            names.push(name.to_owned());
        }
        Some(Ipv4Addr::from_bits(FIRST_PLACEHOLDER.to_bits() + u32::try_from(index?).ok()?))
    }

    /// Returns the name behind a placeholder address.
    pub(super) fn name_of(&self, address: Ipv4Addr) -> Option<String> {
        let index = address.to_bits().checked_sub(FIRST_PLACEHOLDER.to_bits())?;
        unpoisoned(&self.0.names).get(usize::try_from(index).ok()?).cloned()
    }

    /// Connects to a host and port through the proxy.
    pub(super) async fn connect(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        if self.matches_no_proxy(host) {
            return Err(io::Error::other("the host's NO_PROXY excludes it"));
        }
        let proxy = &self.0.proxy;
        let mut stream = TcpStream::connect((proxy.host(), proxy.port())).await?;
        let mut request = format!("CONNECT {host}:{port} HTTP/1.1\r\nHost: {host}:{port}\r\n");
        if let Some(user) = proxy.username() {
            let credentials = format!("{user}:{}", proxy.password().unwrap_or_default());
            let credentials = BASE64.encode(credentials.as_bytes());
            request.extend(["Proxy-Authorization: Basic ", &credentials, "\r\n"]);
        }
        stream.write_all((request + "\r\n").as_bytes()).await?;
        let mut head = Vec::new();
        // Read one byte at a time: whatever follows the headers is tunnel data, and must stay in the socket for the
        // guest.
        while !head.ends_with(b"\r\n\r\n") {
            if head.len() == HEAD_BYTES_MAX {
                return Err(io::Error::other("the proxy's response headers are too long"));
            }
            head.push(stream.read_u8().await?);
        }
        let head = String::from_utf8_lossy(&head);
        match head.split_whitespace().nth(1) {
            Some(status) if status.starts_with('2') => Ok(stream),
            _ => {
                let line = head.lines().next().unwrap_or_default().escape_debug().to_string();
                Err(io::Error::other(format!("the proxy responded with \"{line}\"")))
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use tokio::net::TcpListener;

    /// A proxy that answers each `CONNECT` with the status, and then sends back its request line.
    pub(in crate::holder::net) async fn proxy(status: &'static str) -> HostProxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(client.read_u8().await.unwrap());
                }
                let head = String::from_utf8(head).unwrap();
                let echoed =
                    head.lines().filter(|line| !line.starts_with("Host")).collect::<Vec<_>>();
                let answer = format!("HTTP/1.1 {status}\r\nVia: test\r\n\r\n{}", echoed.concat());
                client.write_all(answer.as_bytes()).await.unwrap();
            }
        });
        HostProxy::new(Proxy::new(&format!("http://me:word@127.0.0.1:{port}")).unwrap(), None)
    }

    #[tokio::test]
    async fn an_address_in_disguise_is_no_name_for_the_proxy() {
        let proxy = proxy("200 OK").await;
        for address in ["169.254.169.0xfe", "127.0.0.0X1", "0x7f.1", "127.0.0.01"] {
            assert_eq!(proxy.placeholder(address, true), None, "{address}");
        }
        assert!(proxy.placeholder("0xfe.example.org", true).is_some());
    }

    #[test]
    fn a_proxy_on_this_host_is_known_by_its_address() {
        for host in ["localhost", "127.0.0.1", "127.1.2.3", "::1", "[::1]"] {
            assert!(is_loopback(host), "{host}");
        }
        assert!(!is_loopback("proxy.example.org") && !is_loopback("10.0.0.1"));
    }

    #[tokio::test]
    async fn what_follows_the_proxys_answer_is_the_guests() {
        let proxy = proxy("200 OK").await;
        let mut echoed = String::new();
        proxy.connect("example.org", 80).await.unwrap().read_to_string(&mut echoed).await.unwrap();
        assert_eq!(
            echoed,
            "CONNECT example.org:80 HTTP/1.1Proxy-Authorization: Basic bWU6d29yZA=="
        );
    }

    #[tokio::test]
    async fn a_refusal_is_an_error_that_shows_the_answer() {
        let error = proxy("403 No").await.connect("example.org", 80).await.unwrap_err();
        assert!(error.to_string().contains("403 No"), "{error}");
    }

    #[tokio::test]
    async fn only_public_host_names_get_stand_ins_and_each_keeps_its_own() {
        let proxy = proxy("200 OK").await;
        assert_eq!(proxy.placeholder("a.example.org", false), None);
        let one = proxy.placeholder("a.example.org", true).unwrap();
        let other = proxy.placeholder("b.example.org", true).unwrap();
        assert_ne!(one, other);
        assert_eq!(proxy.placeholder("a.example.org", false), Some(one));
        assert_eq!(proxy.name_of(other).as_deref(), Some("b.example.org"));
        assert_eq!(proxy.name_of(Ipv4Addr::new(192, 0, 2, 1)), None);
        for bad in ["node", "db.internal", "a b.org", "a\r\nx: y.example.org"] {
            assert_eq!(proxy.placeholder(bad, true), None, "{bad:?}");
        }
    }
}
