//! Hides the credentials in URLs, in text that people will read: errors, logs and failure bundles.
//!
//! The input is free text that may contain any number of URLs, including malformed ones. Never apply this to a URL that
//! will be used for a request.

use std::borrow::Cow;

const HIDDEN: &str = "***";
/// A query parameter is secret if its name contains one of these, as `X-Amz-Signature` and `access_token` do.
const SECRET_WORDS: [&str; 8] =
    ["token", "secret", "passw", "pwd", "sig", "credential", "key", "auth"];

/// Hides the user information and the secret query parameters of each URL in the text. For example,
/// `https://me:word@host/x?token=1` becomes `https://***@host/x?token=***`.
pub(crate) fn without_credentials(text: &str) -> Cow<'_, str> {
    if !text.contains("://") {
        return Cow::Borrowed(text);
    }

    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after_scheme)) = rest.split_once("://") {
        out.push_str(before);
        out.push_str("://");
        let url_end = after_scheme.find(ends_url).unwrap_or(after_scheme.len());
        let url = &after_scheme[..url_end];

        // The user information ends at the last `@` before the path, since a password may contain an unescaped `@`.
        let host_end = url.find(['/', '?', '#']).unwrap_or(url.len());
        let mut host_begin = 0;
        if let Some(at_sign) = url[..host_end].rfind('@') {
            out.push_str(HIDDEN);
            out.push('@');
            host_begin = at_sign + 1;
        }

        // A query parameter may contain another URL, with credentials of its own. Stop before its `://`, so that the
        // next iteration handles it.
        let end = url.find("://").unwrap_or(url.len());
        push_hiding_secret_parameters(&mut out, &url[host_begin..end]);
        rest = &after_scheme[end..];
    }
    out.push_str(rest);
    Cow::Owned(out)
}

/// Whether `c` cannot be part of a URL, and therefore marks its end in the surrounding text.
fn ends_url(c: char) -> bool {
    c.is_whitespace() || c.is_control() || "\"'`<>|\\^{}".contains(c)
}

/// Appends `url` to `out`, with the value of each secret query parameter hidden.
fn push_hiding_secret_parameters(out: &mut String, url: &str) {
    let Some((path, query)) = url.split_once('?') else {
        out.push_str(url);
        return;
    };
    out.push_str(path);
    let (query, fragment) = query.split_at(query.find('#').unwrap_or(query.len()));
    for (index, parameter) in query.split('&').enumerate() {
        out.push(if index == 0 { '?' } else { '&' });
        match parameter.split_once('=') {
            Some((name, _)) if is_secret(name) => {
                out.push_str(name);
                out.push('=');
                out.push_str(HIDDEN);
            }
            _ => out.push_str(parameter),
        }
    }
    out.push_str(fragment);
}

fn is_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_WORDS.iter().any(|word| name.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_of_urls_are_hidden_and_the_rest_stays() {
        for (text, expected) in [
            ("plain text: no@url", "plain text: no@url"),
            ("fetch https://h/x.img: no", "fetch https://h/x.img: no"),
            ("fetch https://me:word@h:8/x: no", "fetch https://***@h:8/x: no"),
            ("(http://tok@h) ftp://a:b@c", "(http://***@h) ftp://***@c"),
            ("https://u:p@ss@h/a@b", "https://***@h/a@b"),
            ("https://u:p/a@b", "https://u:p/a@b"),
            ("https://h/x?a=1&token=abc#f", "https://h/x?a=1&token=***#f"),
            (
                "x?Sig=q \"https://h?X-Amz-Signature=q&b\"",
                "x?Sig=q \"https://h?X-Amz-Signature=***&b\"",
            ),
            ("https://h/?to=http://u:p@i/", "https://h/?to=http://***@i/"),
            ("http://http://me:word@h/", "http://http://***@h/"),
            ("https://u:p@", "https://***@"),
            ("://", "://"),
            ("http://ä:ö@ü/ß?kéy=é", "http://***@ü/ß?kéy=é"),
        ] {
            assert_eq!(without_credentials(text), expected, "{text}");
        }
    }
}
