//! Owns one HTTP request for a file, with its redirects, its proxies and its certificate authorities. It must not read
//! the answer's body.

use std::net::IpAddr;
use std::time::Duration;

use ureq::http::{HeaderName, Method, Request, Response, Uri, header};
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};

/// How long finding a server's address may take, and then connecting to it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server may send nothing.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const HEADER_BYTES_MAX: usize = 64 << 10;
const REDIRECTS_MAX: usize = 10;

/// Why there is no answer.
pub(super) enum HttpRequestFailure {
    /// A request that began with https was redirected to http.
    Downgrade,
    /// This URL is on the way, and breaks the rule of [`AllowedUrls::Trusted`].
    Untrusted(String),
    Setting(Error),
    Http(ureq::Error),
}

/// The URLs that a request may visit, the first one included.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AllowedUrls {
    /// For a file that a checksum protects.
    Any,
    /// A request that begins with https stays there.
    NoDowngrade,
    /// Only https, and this host without a proxy, so that nobody on the way can change the answer.
    Trusted,
}

/// Sends the request, and follows redirects. That is done here, because ureq would keep the first URL's proxy.
pub(super) fn send(
    method: &Method,
    url: &str,
    headers: &[(HeaderName, String)],
    allowed_urls: AllowedUrls,
) -> Result<Response<ureq::Body>, HttpRequestFailure> {
    let is_https = |url: &str| url.get(..8).is_some_and(|it| it.eq_ignore_ascii_case("https://"));
    let needs_https = is_https(url) && allowed_urls == AllowedUrls::NoDowngrade;
    let mut url = url.to_owned();
    for _ in 0..=REDIRECTS_MAX {
        if allowed_urls == AllowedUrls::Trusted && !is_https(&url) && !stays_on_this_host(&url) {
            return Err(HttpRequestFailure::Untrusted(url));
        }
        if needs_https && !is_https(&url) {
            return Err(HttpRequestFailure::Downgrade);
        }
        let request = Request::builder().method(method).uri(&url);
        let request =
            headers.iter().fold(request, |request, (name, value)| request.header(name, value));
        let request = request.body(()).map_err(|e| HttpRequestFailure::Http(e.into()))?;
        let base = request.uri().clone();
        let answer = agent(&url)
            .map_err(HttpRequestFailure::Setting)?
            .run(request)
            .map_err(HttpRequestFailure::Http)?;
        let is_redirect = matches!(answer.status().as_u16(), 301..=303 | 307 | 308);
        match answer.headers().get(header::LOCATION).and_then(|location| location.to_str().ok()) {
            Some(location) if is_redirect => url = resolve_location(&base, location),
            _ => return Ok(answer),
        }
    }
    Err(HttpRequestFailure::Http(ureq::Error::TooManyRedirects))
}

fn stays_on_this_host(url: &str) -> bool {
    let Ok(uri) = url.parse::<Uri>() else { return false };
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback =
        host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    is_loopback && proxy_for(url).is_ok_and(|proxy| proxy.is_none())
}

/// The URL that a `Location` means (RFC 3986, 5.2). Credentials in `base` stay with its host.
fn resolve_location(base: &Uri, location: &str) -> String {
    let location = location.split('#').next().unwrap_or_default();
    let (scheme, authority) =
        (base.scheme_str().unwrap_or_default(), base.authority().map_or("", |it| it.as_str()));
    let (path, query) = location.split_at(location.find('?').unwrap_or(location.len()));
    if path.split('/').next().is_some_and(|first| first.contains(':')) {
        return location.to_owned();
    }
    if location.starts_with("//") {
        return format!("{scheme}:{location}");
    }
    let mut parts: Vec<&str> = base.path().split('/').skip(1).collect();
    if !path.is_empty() {
        parts.truncate(if path.starts_with('/') { 0 } else { parts.len().saturating_sub(1) });
        for part in path.strip_prefix('/').unwrap_or(path).split('/') {
            match part {
                "." => {}
                ".." => drop(parts.pop()),
                part => parts.push(part),
            }
        }
    }
    format!("{scheme}://{authority}/{}{query}", parts.join("/"))
}

fn agent(url: &str) -> Result<ureq::Agent> {
    #[expect(
        deprecated,
        reason = "ring lacks post-quantum key exchange, which public files do not need; aws-lc is a second library"
    )]
    let ring = rustls::crypto::ring::default_provider().into();
    let tls = TlsConfig::builder().unversioned_rustls_crypto_provider(ring);
    let config = ureq::Agent::config_builder()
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

/// The certificate authorities that the host trusts, such as a company's own, or those that `SSL_CERT_FILE` names. A host
/// without any, such as a small container, trusts those of Mozilla.
fn root_certificates() -> RootCerts {
    let found = rustls_native_certs::load_native_certs();
    for error in &found.errors {
        log::warn!("cannot read the host's certificate authorities: {error}");
    }
    if found.certs.is_empty() {
        return RootCerts::WebPki;
    }
    found.certs.iter().map(|certificate| Certificate::from_der(certificate).to_owned()).into()
}

/// The proxy for the URL's scheme, as is customary. ureq itself would use the first proxy variable for all URLs.
fn proxy_for(url: &str) -> Result<Option<ureq::Proxy>> {
    let Ok(uri) = url.parse::<Uri>() else { return Ok(None) };
    let excepted = env::no_proxy()?.unwrap_or_default();
    if bypasses_proxy(uri.host().unwrap_or_default(), &excepted) {
        return Ok(None);
    }
    let Some(value) = env::proxy(uri.scheme_str().unwrap_or("https"))? else { return Ok(None) };
    ureq::Proxy::new(&value).map(Some).map_err(|e| {
        Error::new(ErrorKind::InvalidSetting, "cannot use the proxy set in the environment")
            .hint("write it as http://host:port in http_proxy, https_proxy or all_proxy")
            .source(e)
    })
}

/// Whether the list of `NO_PROXY` has the host, a domain that it belongs to, or `*`.
fn bypasses_proxy(host: &str, list: &str) -> bool {
    let host = host.to_ascii_lowercase();
    list.to_ascii_lowercase().split(',').map(str::trim).any(|entry| {
        let domain = entry.trim_start_matches('*').trim_start_matches('.');
        let above =
            host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
        entry == "*" || !domain.is_empty() && above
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
