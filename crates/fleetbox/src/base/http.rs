//! A minimal HTTP/1.1 client that sends one request over a connection that the caller has opened, and reads the
//! response. The connection is not reused.
//!
//! `ureq_proto` implements the protocol without doing any I/O: its `Call` turns a request into bytes, and bytes into a
//! response. This file moves those bytes. The server may be a guest, so every buffer has a size limit.
//!
//! A full client such as hyper would lengthen every user's build, whereas `ureq_proto` is already built as part of
//! ureq, which downloads the images.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use ureq_proto::client::state::RecvResponse;
use ureq_proto::client::{Call, RecvResponseResult, SendRequestResult};
pub(crate) use ureq_proto::http::Request;

/// The size limit for a response's status line and headers, and for a chunk header. No response to one of fleetbox's
/// requests needs more.
const HEAD_BYTES_MAX: usize = 64 * 1024;
const READ_BYTES: usize = 4096;
/// The space for a request's line and headers, not counting the URI.
const REQUEST_HEAD_BYTES: usize = 1024;

/// A response whose headers have been read, but whose body has not.
pub(crate) struct HttpResponse<S> {
    status: u16,
    call: Call<RecvResponse>,
    stream: S,
    /// Bytes that were read from the stream, but have not been parsed yet.
    unread: Vec<u8>,
}

/// Sends a request, and waits for the headers of the response. The URI must be absolute, and its authority becomes the
/// `host` header.
pub(crate) async fn ask<S>(
    mut stream: S,
    request: Request<()>,
    body: &[u8],
) -> io::Result<HttpResponse<S>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (request_bytes, mut call) = encode_request(request, body)?;
    stream.write_all(&request_bytes).await?;
    stream.flush().await?;

    let mut unread = Vec::with_capacity(READ_BYTES);
    loop {
        if stream.read_buf(&mut unread).await? == 0 {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the server closed the connection",
            ));
        }

        // Informational (1xx) responses may come before the real one. The parser consumes them without returning
        // anything, so keep parsing until it makes no progress.
        loop {
            // `false` makes the parser wait for the complete headers even of a redirect.
            let (consumed, head) = call.try_response(&unread, false).map_err(io::Error::other)?;
            unread.drain(..consumed);
            if let Some(head) = head {
                return Ok(HttpResponse { status: head.status().as_u16(), call, stream, unread });
            }
            if consumed == 0 {
                break;
            }
        }

        if unread.len() > HEAD_BYTES_MAX {
            return Err(io::Error::other("the server's response headers are too long"));
        }
    }
}

/// Returns the bytes of a request, and the parser for its response. A `content-length` header is added, except to a GET
/// without a body.
fn encode_request(
    mut request: Request<()>,
    body: &[u8],
) -> io::Result<(Vec<u8>, Call<RecvResponse>)> {
    use ureq_proto::http::header::{CONTENT_LENGTH, HeaderValue};

    let head_capacity = REQUEST_HEAD_BYTES + request.uri().to_string().len();
    if !body.is_empty() || request.method() != ureq_proto::http::Method::GET {
        request.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from(body.len()));
    }

    // A `Call` changes its type at each step of the exchange. `proceed` moves to the next step, and returns `None` if
    // the current step is unfinished, which here means that the buffer was too small.
    let mut bytes = vec![0; head_capacity + body.len()];
    let mut call = Call::new(request).map_err(io::Error::other)?.proceed();
    let mut length = call.write(&mut bytes).map_err(io::Error::other)?;
    let call = match call.proceed().map_err(io::Error::other)? {
        Some(SendRequestResult::RecvResponse(call)) => Some(call),
        Some(SendRequestResult::SendBody(mut call)) => {
            let (_, body_length) =
                call.write(body, &mut bytes[length..]).map_err(io::Error::other)?;
            length += body_length;
            call.proceed()
        }
        // `Await100` does not occur, because no request contains `expect: 100-continue`.
        Some(SendRequestResult::Await100(_)) | None => None,
    };

    bytes.truncate(length);
    let call = call.ok_or_else(|| io::Error::other("the request is too long"))?;
    Ok((bytes, call))
}

impl<S: AsyncRead + Unpin> HttpResponse<S> {
    pub(crate) fn status(&self) -> u16 {
        self.status
    }

    /// Reads the body. A body longer than `bytes_max` is an error.
    pub(crate) async fn body(mut self, bytes_max: usize) -> io::Result<Vec<u8>> {
        // Any other state means that the response has no body.
        let Some(RecvResponseResult::RecvBody(mut call)) = self.call.proceed() else {
            return Ok(Vec::new());
        };

        let mut body = Vec::new();
        let mut piece = [0; READ_BYTES];
        loop {
            let (consumed, produced) =
                call.read(&self.unread, &mut piece).map_err(io::Error::other)?;
            self.unread.drain(..consumed);
            body.extend_from_slice(&piece[..produced]);
            if body.len() > bytes_max {
                return Err(io::Error::other("the server's response is too long"));
            }

            // A body that has neither a length nor chunks ends when the server closes the connection. The parser cannot
            // see that, so it reports such a body as complete at any point.
            let ends_with_connection = call.body_mode() == ureq_proto::BodyMode::CloseDelimited;
            if call.can_proceed() && !ends_with_connection {
                return Ok(body);
            }

            // Each chunk starts with a line that gives its length. The parser consumes nothing until that line is
            // complete, so an endless line would fill the buffer without ever reaching `bytes_max`.
            if self.unread.len() > HEAD_BYTES_MAX {
                return Err(io::Error::other(
                    "a chunk header in the server's response is too long",
                ));
            }

            // Only read when the parser is stuck. `unread` may already contain the rest of the body, and a read would
            // then wait for data that never comes.
            let needs_input = consumed == 0 && produced == 0;
            if needs_input && self.stream.read_buf(&mut self.unread).await? == 0 {
                return if ends_with_connection {
                    Ok(body)
                } else {
                    Err(io::ErrorKind::UnexpectedEof.into())
                };
            }
        }
    }
}

/// Fuzzes the response of a server or a VMM. The first byte sets the size of the pieces in which the rest arrives, and
/// the result must not depend on it.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    const BODY_BYTES_MAX: usize = 1 << 16;
    let Some((piece_bytes, data)) = data.split_first() else { return };
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");

    let receive_in_pieces = |piece_bytes| {
        let request = Request::get("http://a/b").body(()).expect("a request");
        let (client_end, mut server_end) = tokio::io::duplex(piece_bytes);
        let client = async move {
            // The server ignores the request, so discard it.
            let stream = tokio::io::join(client_end, tokio::io::sink());
            let response = ask(stream, request, &[]).await.ok()?;
            Some((response.status(), response.body(BODY_BYTES_MAX).await.ok()))
        };
        let server = async move {
            // The client may disconnect before it has read everything.
            let _ = server_end.write_all(data).await;
        };
        runtime.block_on(async { tokio::join!(client, server).0 })
    };

    let expected = receive_in_pieces(READ_BYTES);
    let fragmented = receive_in_pieces(usize::from(*piece_bytes).max(1));
    assert_eq!(fragmented, expected, "the result depends on how the response is split");
    let body = expected.and_then(|(_, body)| body).unwrap_or_default();
    assert!(body.len() <= BODY_BYTES_MAX && body.len() <= data.len());
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a request to a server that answers with `says`, and returns the parsed answer.
    async fn exchange(
        method: &str,
        body: &[u8],
        says: &[u8],
    ) -> (String, io::Result<(u16, String)>) {
        let (near, far) = tokio::io::duplex(1 << 16);
        let request =
            Request::builder().method(method).uri("http://name:8080/a?b").body(()).unwrap();
        let client = async {
            let answer = ask(near, request, body).await?;
            let status = answer.status();
            Ok((status, String::from_utf8(answer.body(10).await?).unwrap()))
        };
        let server = async {
            let (mut reader, mut writer) = tokio::io::split(far);
            // The answer is sent in pieces: a connection keeps no boundaries.
            for piece in says.chunks(7) {
                // A client that heard enough is gone.
                if writer.write_all(piece).await.is_err() {
                    break;
                }
                tokio::task::yield_now().await;
            }
            drop(writer.shutdown().await);
            let mut asked = Vec::new();
            reader.read_to_end(&mut asked).await.unwrap();
            String::from_utf8(asked).unwrap()
        };
        let (outcome, asked) = tokio::join!(client, server);
        (asked, outcome)
    }

    #[tokio::test]
    async fn a_request_names_its_host_and_the_length_of_its_body() {
        let (asked, outcome) =
            exchange("PUT", b"{\"a\":1}", b"HTTP/1.1 204 No Content\r\n\r\n").await;
        assert!(asked.starts_with("PUT /a?b HTTP/1.1\r\nhost: name:8080\r\n"), "{asked}");
        assert!(asked.contains("content-length: 7\r\n") && asked.ends_with("\r\n\r\n{\"a\":1}"));
        assert_eq!(outcome.unwrap(), (204, String::new()));
        let (asked, _) = exchange("PUT", b"", b"HTTP/1.1 204 No Content\r\n\r\n").await;
        assert!(asked.ends_with("content-length: 0\r\n\r\n"), "{asked}");
        let (asked, _) = exchange("GET", b"", b"HTTP/1.1 204 No Content\r\n\r\n").await;
        assert!(!asked.contains("content-length") && !asked.contains("chunked"), "{asked}");
    }

    #[tokio::test]
    async fn an_answer_is_read_however_its_end_is_told() {
        for says in [
            "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nwhole",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nwho\r\n2\r\nle\r\n0\r\n\r\n",
            "HTTP/1.0 200 OK\r\n\r\nwhole",
            "HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nwhole, more",
        ] {
            let (_, outcome) = exchange("GET", b"", says.as_bytes()).await;
            assert_eq!(outcome.unwrap(), (200, "whole".to_owned()), "{says}");
        }
        let redirect = b"HTTP/1.1 301 Moved\r\nLocation: /b\r\nContent-Length: 0\r\n\r\n";
        assert_eq!(exchange("GET", b"", redirect).await.1.unwrap().0, 301);
    }

    /// A server that never ends a line and never closes the connection: the bytes kept of its answer have a bound.
    #[tokio::test]
    async fn a_line_without_an_end_is_given_up() {
        for says in [
            "HTTP/1.1 200 OK\r\na: ",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3;",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\na: ",
        ] {
            let (near, mut far) = tokio::io::duplex(1 << 16);
            let server = tokio::spawn(async move {
                far.write_all(says.as_bytes()).await.unwrap();
                let mut sent = 0;
                while far.write_all(&[b'b'; 4096]).await.is_ok() {
                    sent += 4096;
                }
                sent
            });
            let request = Request::get("http://name/").body(()).unwrap();
            let outcome = match ask(near, request, b"").await {
                Ok(answer) => answer.body(1 << 20).await.map(drop),
                Err(e) => Err(e),
            };
            assert!(outcome.is_err(), "{says}");
            let sent = server.await.unwrap();
            assert!(sent < 4 * HEAD_BYTES_MAX, "{sent} after {says}");
        }
    }

    #[tokio::test]
    async fn what_is_no_answer_is_an_error() {
        let endless = format!("HTTP/1.1 200 OK\r\na: {}", "b".repeat(HEAD_BYTES_MAX + READ_BYTES));
        let chunk = format!(
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3;{}",
            "b".repeat(HEAD_BYTES_MAX + 2 * READ_BYTES)
        );
        for says in [
            "",
            "SSH-2.0-OpenSSH_9.2\r\n",
            "HTTP/1.1 200 OK\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nwho",
            "HTTP/1.1 200 OK\r\nContent-Length: 11\r\n\r\n01234567890",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nwho\r\n",
            &endless,
            &chunk,
        ] {
            let (_, outcome) = exchange("GET", b"", says.as_bytes()).await;
            assert!(outcome.is_err(), "{outcome:?} of {}", &says[..says.len().min(60)]);
        }
    }
}
