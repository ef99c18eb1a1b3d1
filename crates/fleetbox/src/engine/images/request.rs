//! Sends one HTTP request for a download, and handles its redirects, proxies and certificate authorities.
//!
//! The caller reads the response body.

use std::net::IpAddr;
use std::time::Duration;

use ureq::http::{HeaderName, Method, Request, Response, Uri, header};
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};

/// The limit for resolving a server's name, and again for connecting to it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server may send nothing.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const HEADER_BYTES_MAX: usize = 64 << 10;
const REDIRECTS_MAX: usize = 10;

/// Why a request got no response.
pub(super) enum HttpRequestFailure {
    /// An HTTPS request was redirected to plain HTTP, which [`AllowedUrls::NoDowngrade`] forbids.
    Downgrade,
    /// The request or a redirect led to this URL, which [`AllowedUrls::Trusted`] forbids.
    Untrusted(String),
    /// A proxy variable in the environment is invalid.
    Setting(Error),
    Http(ureq::Error),
}

/// The URLs that a request may visit. The rule applies to the first URL and to every redirect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AllowedUrls {
    /// For a file that is protected by a checksum.
    Any,
    /// A request that starts with HTTPS must stay on HTTPS.
    NoDowngrade,
    /// Only HTTPS, or a loopback address without a proxy, so that nobody on the network can change the response.
    Trusted,
}

/// Sends the request and follows redirects.
///
/// ureq can follow redirects itself, but it would keep using the first URL's proxy. This loop instead chooses a proxy
/// for each URL, and checks each one against `allowed_urls`.
pub(super) fn send(
    method: &Method,
    url: &str,
    headers: &[(HeaderName, String)],
    allowed_urls: AllowedUrls,
) -> Result<Response<ureq::Body>, HttpRequestFailure> {
    let needs_https = is_https(url) && allowed_urls == AllowedUrls::NoDowngrade;
    let mut url = url.to_owned();
    for _ in 0..=REDIRECTS_MAX {
        if allowed_urls == AllowedUrls::Trusted && !is_https(&url) && !stays_on_this_host(&url) {
            return Err(HttpRequestFailure::Untrusted(url));
        }
        if needs_https && !is_https(&url) {
            return Err(HttpRequestFailure::Downgrade);
        }

        let mut builder = Request::builder().method(method).uri(&url);
        for (name, value) in headers {
            builder = builder.header(name, value);
        }
        let request = builder.body(()).map_err(|e| HttpRequestFailure::Http(e.into()))?;
        let request_uri = request.uri().clone();
        let response = agent(&url)
            .map_err(HttpRequestFailure::Setting)?
            .run(request)
            .map_err(HttpRequestFailure::Http)?;

        let Some(location) = redirect_location(&response) else { return Ok(response) };
        url = resolve_location(&request_uri, location);
    }
    Err(HttpRequestFailure::Http(ureq::Error::TooManyRedirects))
}

fn is_https(url: &str) -> bool {
    const PREFIX: &str = "https://";
    url.get(..PREFIX.len()).is_some_and(|start| start.eq_ignore_ascii_case(PREFIX))
}

/// The `Location` header, if the response is a redirect.
fn redirect_location(response: &Response<ureq::Body>) -> Option<&str> {
    if !matches!(response.status().as_u16(), 301..=303 | 307 | 308) {
        return None;
    }
    response.headers().get(header::LOCATION)?.to_str().ok()
}

/// Whether a request for `url` goes to a loopback address without passing through a proxy.
fn stays_on_this_host(url: &str) -> bool {
    let Ok(uri) = url.parse::<Uri>() else { return false };
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback =
        host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    is_loopback && proxy_for(url).is_ok_and(|proxy| proxy.is_none())
}

/// Resolves a `Location` header against the URL that was requested (RFC 3986, 5.2). Credentials in `base` are only
/// kept if the location names no host.
fn resolve_location(base: &Uri, location: &str) -> String {
    let location = location.split('#').next().unwrap_or_default();
    let (path, query) = location.split_at(location.find('?').unwrap_or(location.len()));
    let scheme = base.scheme_str().unwrap_or_default();
    let authority = base.authority().map_or("", |authority| authority.as_str());

    let has_scheme = path.split('/').next().is_some_and(|first| first.contains(':'));
    if has_scheme {
        return location.to_owned();
    }
    if location.starts_with("//") {
        return format!("{scheme}:{location}");
    }

    // An empty path keeps the base's path, an absolute one replaces it, and a relative one replaces its last segment.
    let mut segments: Vec<&str> = base.path().split('/').skip(1).collect();
    if !path.is_empty() {
        if path.starts_with('/') {
            segments.clear();
        } else {
            segments.pop();
        }
        for segment in path.strip_prefix('/').unwrap_or(path).split('/') {
            match segment {
                "." => {}
                ".." => {
                    segments.pop();
                }
                name => segments.push(name),
            }
        }
    }
    format!("{scheme}://{authority}/{}{query}", segments.join("/"))
}

/// Creates an HTTP client with the proxy for `url`.
fn agent(url: &str) -> Result<ureq::Agent> {
    #[expect(
        deprecated,
        reason = "ring lacks post-quantum key exchange, which public files do not need; aws-lc is a second library"
    )]
    let ring = rustls::crypto::ring::default_provider().into();
    let tls = TlsConfig::builder().unversioned_rustls_crypto_provider(ring);
    let config = ureq::Agent::config_builder()
        // The callers interpret statuses such as 404 and 416 themselves, and `send` follows the redirects.
        .http_status_as_error(false)
        .max_redirects(0)
        .max_response_header_size(HEADER_BYTES_MAX)
        .user_agent(concat!("fleetbox/", env!("CARGO_PKG_VERSION")))
        .timeout_resolve(Some(CONNECT_TIMEOUT))
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_recv_response(Some(STALL_TIMEOUT))
        .timeout_per_read(Some(STALL_TIMEOUT))
        .proxy(proxy_for(url)?)
        .tls_config(tls.root_certs(root_certificates()).build())
        .build();
    Ok(config.new_agent())
}

/// The certificate authorities that the host trusts, which may include a company's own, or the ones in
/// `SSL_CERT_FILE`. A host without any, such as a small container, gets Mozilla's list.
fn root_certificates() -> RootCerts {
    let native = rustls_native_certs::load_native_certs();
    for error in &native.errors {
        log::warn!("cannot read the host's certificate authorities: {error}");
    }
    if native.certs.is_empty() {
        return RootCerts::WebPki;
    }
    native.certs.iter().map(|certificate| Certificate::from_der(certificate).to_owned()).into()
}

/// Chooses the proxy by the URL's scheme, as most tools do. ureq itself would use the first proxy variable that it
/// finds for all URLs.
fn proxy_for(url: &str) -> Result<Option<ureq::Proxy>> {
    let Ok(uri) = url.parse::<Uri>() else { return Ok(None) };
    let no_proxy = env::no_proxy()?.unwrap_or_default();
    if bypasses_proxy(uri.host().unwrap_or_default(), &no_proxy) {
        return Ok(None);
    }
    let Some(value) = env::proxy(uri.scheme_str().unwrap_or("https"))? else { return Ok(None) };
    ureq::Proxy::new(&value).map(Some).map_err(|e| {
        Error::new(ErrorKind::InvalidSetting, "cannot use the proxy set in the environment")
            .hint("write it as http://host:port in http_proxy, https_proxy or all_proxy")
            .source(e)
    })
}

/// Whether the `NO_PROXY` list contains the host, one of its parent domains, or `*`.
fn bypasses_proxy(host: &str, no_proxy: &str) -> bool {
    let host = host.to_ascii_lowercase();
    no_proxy.to_ascii_lowercase().split(',').map(str::trim).any(|entry| {
        let domain = entry.trim_start_matches('*').trim_start_matches('.');
        // Only whole labels match, so `notcorp.example` is not in `corp.example`.
        let is_in_domain =
            host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
        entry == "*" || (!domain.is_empty() && is_in_domain)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cases are those of RFC 3986, 5.4.1.
    #[test]
    fn a_location_is_relative_to_its_request() {
        let base = "http://a/b/c/d;p?q".parse().unwrap();
        for (location, url) in [
            ("https://h/g?x=/y", "https://h/g?x=/y"),
            ("g", "http://a/b/c/g"),
            ("./g", "http://a/b/c/g"),
            ("g/", "http://a/b/c/g/"),
            ("/g", "http://a/g"),
            ("//g", "http://g"),
            ("?y", "http://a/b/c/d;p?y"),
            ("g?y#s", "http://a/b/c/g?y"),
            ("../../g", "http://a/g"),
            ("../../../g", "http://a/g"),
        ] {
            assert_eq!(resolve_location(&base, location), url);
        }
    }

    #[test]
    fn trusted_urls_never_leave_this_host_over_plain_http() {
        for url in ["http://mirror.invalid/SHA512SUMS", "http://127.0.0.1@mirror.invalid/x"] {
            let answer = send(&Method::GET, url, &[], AllowedUrls::Trusted);
            assert!(matches!(answer, Err(HttpRequestFailure::Untrusted(_))), "{url}");
        }
    }

    #[test]
    fn a_domain_is_excepted_with_all_its_hosts() {
        let list = "localhost, .corp.example,10.0.0.1 ,*.Internal";
        for host in ["localhost", "corp.example", "a.b.corp.example", "10.0.0.1", "x.internal"] {
            assert!(bypasses_proxy(host, list), "{host}");
        }
        for host in ["example", "notcorp.example", "110.0.0.1", ""] {
            assert!(!bypasses_proxy(host, list), "{host}");
        }
        assert!(
            bypasses_proxy("any", "*") && !bypasses_proxy("any", "") && !bypasses_proxy("any", ",")
        );
    }
}
