//! Owns hiding the credentials of URLs in what people read: errors, logs, bundles. It must not change a URL that is
//! used for a request.

use std::borrow::Cow;

const HIDDEN: &str = "***";
/// A parameter whose name contains one of these has a credential: `X-Amz-Signature` or `access_token`, for example.
const SECRET_WORDS: [&str; 8] =
    ["token", "secret", "passw", "pwd", "sig", "credential", "key", "auth"];

/// Hides the user part and the secret parameters of each URL in the text:
/// `https://me:word@host/x?token=1` becomes `https://***@host/x?token=***`.
pub(crate) fn without_credentials(text: &str) -> Cow<'_, str> {
    if !text.contains("://") {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("://") {
        out.push_str(before);
        out.push_str("://");
        let url = &after[..after.find(ends_url).unwrap_or(after.len())];
        let host_end = url.find(['/', '?', '#']).unwrap_or(url.len());
        // The user part may have been written with an unescaped `@`.
        let host_begin = url[..host_end].rfind('@').map_or(0, |at| at + 1);
        if host_begin > 0 {
            out.push_str(HIDDEN);
            out.push('@');
        }
        // A URL in the parameters of another URL is handled by the next round of this loop.
        let end = url.find("://").map_or(url.len(), |next| next.max(host_end));
        push_hiding_secret_parameters(&mut out, &url[host_begin..end]);
        rest = &after[end..];
    }
    out.push_str(rest);
    Cow::Owned(out)
}

fn ends_url(c: char) -> bool {
    c.is_whitespace() || c.is_control() || "\"'`<>|\\^{}".contains(c)
}

fn push_hiding_secret_parameters(out: &mut String, url: &str) {
    let Some((path, query)) = url.split_once('?') else {
        out.push_str(url);
        return;
    };
    out.push_str(path);
    let (query, fragment) = query.split_at(query.find('#').unwrap_or(query.len()));
    for (number, parameter) in query.split('&').enumerate() {
        out.push(if number == 0 { '?' } else { '&' });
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
            ("https://u:p@", "https://***@"),
            ("://", "://"),
            ("http://ä:ö@ü/ß?kéy=é", "http://***@ü/ß?kéy=é"),
        ] {
            assert_eq!(without_credentials(text), expected, "{text}");
        }
    }
}
