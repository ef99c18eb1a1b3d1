//! Makes one attempt to download a file over HTTP, continuing where an earlier attempt stopped.
//!
//! The bytes go into a *partial file*. A small record beside it stores the URL and the server's *validator*: the `ETag`
//! or `Last-Modified` value that identifies this version of the file. The next attempt asks only for the missing bytes,
//! on the condition that the validator still matches, so that two versions are never spliced together.
//!
//! This works for any file, and also downloads VMM programs. `download::with_retries` repeats failed attempts.

use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use ureq::http::{HeaderMap, HeaderName, Method, StatusCode, header};

use super::checksum::{Checksum, DownloadHasher};
use super::request::{self, AllowedUrls, HttpRequestFailure};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::work::Cancel;
use crate::disk::content::HEAD_BYTES;
use crate::disk::space;
use crate::store::optional;
use crate::store::whole::write_json;
use crate::sys::nofollow;

/// The time between progress reports. They are meant for people, so more frequent ones would only cost time.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
const BUFFER_BYTES: usize = 256 << 10;
/// How many bytes may arrive between two checks of the free disk space.
const SPACE_CHECK_INTERVAL_BYTES: u64 = 64 << 20;

/// Why an attempt failed.
pub(crate) enum TransferFailure {
    /// Another attempt may succeed.
    Transient(Error),
    /// Another attempt would fail too.
    Final(Error),
}

impl From<Error> for TransferFailure {
    fn from(error: Error) -> Self {
        TransferFailure::Final(error)
    }
}

/// The source of the error when a file with a known checksum is missing on the server.
#[derive(Debug)]
struct NotPublished(StatusCode);

impl std::fmt::Display for NotPublished {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the server answered {}", self.0)
    }
}

impl std::error::Error for NotPublished {}

/// Whether a download failed because the server answered 404 or 410 for a file with a known checksum.
pub(super) fn is_not_published(error: &Error) -> bool {
    std::error::Error::source(error).is_some_and(<dyn std::error::Error>::is::<NotPublished>)
}

/// One file to download.
pub(crate) struct Transfer<'a> {
    pub url: &'a str,
    /// The expected checksum. A file that does not match it is discarded.
    pub checksum: Option<&'a Checksum>,
    pub allowed_urls: AllowedUrls,
    /// The hint for when a file with a checksum is missing. Publishers remove dated files after a few months.
    pub missing_file_hint: &'a str,
    /// The path of the partial file.
    pub part: PathBuf,
    /// The path of the partial file's record.
    pub part_record: PathBuf,
    /// The maximum file size, which applies whether or not the server announces a length.
    pub bytes_max: u64,
    pub cancel: &'a Cancel,
    /// Called with the number of bytes so far, and the total if it is known.
    pub progress: &'a dyn Fn(u64, Option<u64>),
    /// Called with the file's first [`HEAD_BYTES`] as soon as they arrive. An error aborts and discards the download.
    pub check_head: &'a dyn Fn(&[u8]) -> Result<()>,
}

/// The result of a complete download.
#[derive(Debug)]
pub(crate) struct FetchedFile {
    pub sha256: String,
    /// The `ETag` or `Last-Modified` header, for asking later whether the file has changed. Unlike a validator, this
    /// may be a weak `ETag`, because it is never used to resume a download.
    pub server_version: Option<String>,
}

/// Records where the bytes in the partial file came from.
#[derive(Serialize, Deserialize)]
struct PartRecord {
    url: String,
    /// The server's identifier for this version of the file. It is sent back as `If-Range`.
    validator: String,
}

/// The open partial file, and the hash of its content so far.
struct PartialFile {
    file: File,
    hasher: DownloadHasher,
    length_bytes: u64,
    validator: Option<String>,
}

impl Transfer<'_> {
    /// Makes one attempt. On success, the partial file is complete. After a failure it is kept for the next attempt,
    /// unless it is invalid or empty, or occupies space on a disk that is now full.
    pub(crate) fn run(&self) -> Result<FetchedFile, TransferFailure> {
        let result = self.fetch();
        if let Err(TransferFailure::Final(error) | TransferFailure::Transient(error)) = &result {
            let metadata = self.part.symlink_metadata();
            let is_empty = metadata.is_ok_and(|file| file.is_file() && file.len() == 0);
            if is_empty || error.kind() == ErrorKind::NoSpace {
                self.discard_or_warn();
            }
        }
        result
    }

    /// Removes the partial file and its record.
    pub(crate) fn discard(&self) -> Result<()> {
        optional::remove_file(&self.part_record)?;
        optional::remove_file(&self.part)
    }

    fn discard_or_warn(&self) {
        if self.discard().is_err() {
            log::warn!("{} could not be removed", self.part.display());
        }
    }

    fn fetch(&self) -> Result<FetchedFile, TransferFailure> {
        let mut part = self.open_part()?;
        let response = self.request(&part)?;
        let headers = response.headers();
        let server_version = version_header(headers);

        // A response that does not fit the partial file is a transient failure: once that file is discarded, the next
        // attempt asks for no range at all.
        match response.status() {
            // The server sends the whole file: we asked for it, the file has changed, or the server ignores ranges.
            StatusCode::OK => self.restart(&mut part, headers)?,
            StatusCode::PARTIAL_CONTENT => {
                if range_start(headers) != Some(part.length_bytes) {
                    self.discard()?;
                    return Err(self.transient("the server sent the wrong byte range"));
                }
            }
            StatusCode::RANGE_NOT_SATISFIABLE => {
                // If the lengths are equal, an earlier attempt already received every byte.
                if complete_length(headers) == Some(part.length_bytes) {
                    return Ok(self.finish(part, server_version)?);
                }
                self.discard()?;
                return Err(self.transient(
                    "the file on the server is shorter than the part already downloaded",
                ));
            }
            status => return Err(self.status_failure(status)),
        }

        let remaining_bytes = content_length(headers);
        let total_bytes = remaining_bytes.map(|bytes| part.length_bytes.saturating_add(bytes));
        self.check_room(&part, total_bytes, remaining_bytes)?;
        self.receive(&mut part, response.into_body().into_reader(), total_bytes)?;
        Ok(self.finish(part, server_version)?)
    }

    /// Turns an unexpected HTTP status into a failure, and decides whether a retry could help.
    fn status_failure(&self, status: StatusCode) -> TransferFailure {
        let is_missing = status == StatusCode::NOT_FOUND || status == StatusCode::GONE;
        // A checksum pins one version of a file, so its absence usually means that the publisher has withdrawn that
        // version. `NotPublished` lets the caller recognize this case and look for a replacement.
        if is_missing && self.checksum.is_some() {
            let error = self.error().source(NotPublished(status)).hint(self.missing_file_hint);
            return TransferFailure::Final(error);
        }

        let error = self.error().because(&format!("the server answered {status}"));
        let is_transient = status.is_server_error()
            || status == StatusCode::TOO_MANY_REQUESTS
            || status == StatusCode::REQUEST_TIMEOUT;
        if is_transient { TransferFailure::Transient(error) } else { TransferFailure::Final(error) }
    }

    /// Opens or creates the partial file. Its content is only kept if its record names this URL.
    fn open_part(&self) -> Result<PartialFile> {
        let write_error = |e| Error::io("write", &self.part, e);
        let record: Option<PartRecord> = optional::read_json(&self.part_record);
        let record = record.filter(|record| record.url == self.url);
        let mut flags = OFlags::RDWR | OFlags::CREATE;
        if record.is_none() {
            flags |= OFlags::TRUNC;
        }
        let mut file = nofollow::open_file(&self.part, flags).map_err(write_error)?;

        // The checksum covers the whole file, so the bytes of earlier attempts are hashed again. Reading them also
        // moves the file position to the end, where writing continues.
        let mut hasher = DownloadHasher::new(self.checksum);
        let mut length_bytes = 0;
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            self.cancel.check()?;
            let count = file.read(&mut buffer).map_err(write_error)?;
            if count == 0 {
                break;
            }
            hasher.update(&buffer[..count]);
            length_bytes += count as u64;
        }
        let validator = record.map(|record| record.validator);
        Ok(PartialFile { file, hasher, length_bytes, validator })
    }

    /// Requests the missing bytes. With `If-Range`, the server sends the whole file instead if it has changed.
    fn request(
        &self,
        part: &PartialFile,
    ) -> Result<ureq::http::Response<ureq::Body>, TransferFailure> {
        let mut headers = Vec::new();
        if part.length_bytes > 0
            && let Some(validator) = &part.validator
        {
            headers.push((header::RANGE, format!("bytes={}-", part.length_bytes)));
            headers.push((header::IF_RANGE, validator.clone()));
        }
        request::send(&Method::GET, self.url, &headers, self.allowed_urls)
            .map_err(|cause| classify_failure(self.error(), cause))
    }

    /// Empties the partial file, and records the validator of the version that the server is about to send.
    fn restart(&self, part: &mut PartialFile, headers: &HeaderMap) -> Result<()> {
        let write_error = |e| Error::io("write", &self.part, e);
        optional::remove_file(&self.part_record)?;
        part.file.set_len(0).map_err(write_error)?;
        std::io::Seek::rewind(&mut part.file).map_err(write_error)?;
        part.hasher = DownloadHasher::new(self.checksum);
        part.length_bytes = 0;

        // A weak ETag (`W/…`) does not guarantee identical bytes, so `If-Range` does not accept one (RFC 9110).
        // Without any validator there is no record, and the next attempt starts over.
        let strong_etag = header_text(headers, header::ETAG).filter(|tag| !tag.starts_with("W/"));
        let validator = strong_etag.or_else(|| header_text(headers, header::LAST_MODIFIED));
        if let Some(validator) = validator {
            let record = PartRecord { url: self.url.to_owned(), validator };
            write_json(&self.part_record, &record)?;
        }
        Ok(())
    }

    /// Fails if the file exceeds the size limit, or if its remaining bytes do not fit on the disk.
    fn check_room(
        &self,
        part: &PartialFile,
        total_bytes: Option<u64>,
        remaining_bytes: Option<u64>,
    ) -> Result<()> {
        if total_bytes.unwrap_or(part.length_bytes) > self.bytes_max {
            self.discard()?;
            let reason =
                format!("the file exceeds the maximum size of {} MiB", self.bytes_max >> 20);
            return Err(self
                .error()
                .because(&reason)
                .hint("check that the URL is correct; the download was discarded"));
        }
        let action = format!("fetch {}", self.url);
        space::check_room(&part.file, &self.part, &action, remaining_bytes.unwrap_or(0))
    }

    /// Appends the response body to the partial file.
    fn receive(
        &self,
        part: &mut PartialFile,
        mut body: impl Read,
        total_bytes: Option<u64>,
    ) -> Result<(), TransferFailure> {
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut last_report = Instant::now();
        let mut length_at_last_check = part.length_bytes;
        (self.progress)(part.length_bytes, total_bytes);
        loop {
            self.cancel.check()?;
            let count = match body.read(&mut buffer) {
                Ok(0) => break,
                Ok(count) => count,
                Err(e) if e.kind() == std::io::ErrorKind::Interrupted => continue,
                Err(e) => return Err(TransferFailure::Transient(self.error().source(e))),
            };
            let old_length = part.length_bytes;
            let new_length = old_length + count as u64;

            // The announced length may be wrong or missing, so the limits also apply to the bytes that arrive.
            let is_check_due = new_length - length_at_last_check > SPACE_CHECK_INTERVAL_BYTES;
            if new_length > self.bytes_max || is_check_due {
                self.check_room(part, Some(new_length), None)?;
                length_at_last_check = new_length;
            }

            let chunk = &buffer[..count];
            part.hasher.update(chunk);
            part.file.write_all(chunk).map_err(|e| Error::io("write", &self.part, e))?;
            part.length_bytes = new_length;

            let has_just_passed_head = (old_length..new_length).contains(&(HEAD_BYTES as u64));
            if has_just_passed_head {
                self.inspect_head(part)?;
            }
            if last_report.elapsed() >= PROGRESS_INTERVAL {
                last_report = Instant::now();
                (self.progress)(part.length_bytes, total_bytes);
            }
        }

        (self.progress)(part.length_bytes, total_bytes);
        if total_bytes.is_some_and(|total| part.length_bytes != total) {
            return Err(self.transient("the server ended the transfer early"));
        }
        Ok(())
    }

    /// Lets the caller reject the file by its first bytes, before the rest is downloaded.
    fn inspect_head(&self, part: &PartialFile) -> Result<()> {
        let mut head = vec![0; HEAD_BYTES];
        part.file.read_exact_at(&mut head, 0).map_err(|e| Error::io("read", &self.part, e))?;
        (self.check_head)(&head).inspect_err(|_| self.discard_or_warn())
    }

    /// Verifies the checksum of the complete file, and discards the file if it does not match.
    fn finish(&self, part: PartialFile, server_version: Option<String>) -> Result<FetchedFile> {
        let (sha256, actual) = part.hasher.finish();
        if let Some(expected) = self.checksum
            && *expected != actual
        {
            self.discard()?;
            let (algorithm, actual) = actual.parts();
            let (_, expected) = expected.parts();
            let message =
                format!("the {algorithm} of {} is {actual}, but {expected} was expected", self.url);
            return Err(Error::new(ErrorKind::ChecksumMismatch, message).hint(
                "the download was discarded; try again, and if it still fails, do not trust the mirror or proxy",
            ));
        }
        Ok(FetchedFile { sha256, server_version })
    }

    fn error(&self) -> Error {
        Error::new(ErrorKind::Download, format!("cannot fetch {}", self.url))
    }

    fn transient(&self, reason: &str) -> TransferFailure {
        TransferFailure::Transient(self.error().because(reason))
    }
}

/// Asks the server whether it still has the version that was downloaded. If its response does not confirm that, the
/// file counts as changed.
pub(super) fn is_current(url: &str, cached_version: &str) -> Result<bool> {
    // An ETag is always quoted, and a date never is.
    let is_etag = cached_version.contains('"');
    let condition = if is_etag { header::IF_NONE_MATCH } else { header::IF_MODIFIED_SINCE };
    let headers = [(condition, cached_version.to_owned())];
    let response = match request::send(&Method::HEAD, url, &headers, AllowedUrls::NoDowngrade) {
        Ok(response) => response,
        Err(cause) => {
            let message = format!("cannot check for a newer version of {url}");
            let failure = classify_failure(Error::new(ErrorKind::Download, message), cause);
            let (TransferFailure::Transient(error) | TransferFailure::Final(error)) = failure;
            return Err(error);
        }
    };

    // A server may ignore the condition, so a normal response with the same version counts too.
    let status = response.status();
    let is_same = version_header(response.headers()).as_deref() == Some(cached_version);
    Ok(status == StatusCode::NOT_MODIFIED || (status.is_success() && is_same))
}

/// Attaches `cause` to `error`, and decides whether a retry could help.
fn classify_failure(error: Error, cause: HttpRequestFailure) -> TransferFailure {
    match cause {
        HttpRequestFailure::Setting(error) => TransferFailure::Final(error),
        HttpRequestFailure::Downgrade => {
            let hint = "to follow the redirect safely, append #sha256= or #sha512= and the file's checksum to the URL";
            let error = error.because("the server redirects from https to http").hint(hint);
            TransferFailure::Final(error)
        }
        HttpRequestFailure::Untrusted(url) => {
            let reason = format!("{url} uses plain http, to another host or through a proxy");
            TransferFailure::Final(error.because(&reason))
        }
        HttpRequestFailure::Http(cause) => classify_http_error(error, cause),
    }
}

fn classify_http_error(error: Error, cause: ureq::Error) -> TransferFailure {
    match cause {
        // Endless headers hit one of these two limits, depending on how many bytes each read returns.
        ureq::Error::LargeResponseHeader(..)
        | ureq::Error::Protocol(ureq_proto::Error::HttpParseTooManyHeaders) => {
            TransferFailure::Final(error.because("the server's response headers are too long"))
        }
        ureq::Error::BadUri(_)
        | ureq::Error::Http(_)
        | ureq::Error::TooManyRedirects
        | ureq::Error::InvalidProxyUrl => TransferFailure::Final(error.source(cause)),
        _ => TransferFailure::Transient(error.source(cause)),
    }
}

/// The header value that identifies this version of the file.
fn version_header(headers: &HeaderMap) -> Option<String> {
    header_text(headers, header::ETAG).or_else(|| header_text(headers, header::LAST_MODIFIED))
}

fn header_text(headers: &HeaderMap, name: HeaderName) -> Option<String> {
    headers.get(name)?.to_str().ok().map(str::to_owned)
}

fn content_length(headers: &HeaderMap) -> Option<u64> {
    header_text(headers, header::CONTENT_LENGTH)?.trim().parse().ok()
}

/// The `5-9/10` in `Content-Range: bytes 5-9/10`.
fn content_range(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(header::CONTENT_RANGE)?.to_str().ok()?;
    Some(value.trim().strip_prefix("bytes")?.trim_start())
}

/// The offset of the first byte in a partial response: the 5 in `Content-Range: bytes 5-9/10`.
fn range_start(headers: &HeaderMap) -> Option<u64> {
    let (start, _) = content_range(headers)?.split_once('-')?;
    start.parse().ok()
}

/// The file's length in the response to an unsatisfiable range: the 10 in `Content-Range: bytes */10` (RFC 9110, 14.4).
fn complete_length(headers: &HeaderMap) -> Option<u64> {
    content_range(headers)?.strip_prefix("*/")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_empties_no_file_through_a_link_in_the_place_of_the_partial_file() {
        if !crate::sys::user::is_privileged() {
            crate::base::skip::skipped("only root can make files of other users");
            return;
        }
        let base = tempfile::tempdir().unwrap();
        let cache = base.path().join("cache");
        let file = base.path().join("file");
        std::fs::create_dir(&cache).unwrap();
        std::os::unix::fs::chown(&cache, Some(54_321), Some(54_321)).unwrap();
        std::fs::write(&file, "kept").unwrap();
        std::os::unix::fs::symlink(&file, cache.join("x.part")).unwrap();
        let transfer = Transfer {
            // The partial file is opened first, so nothing is asked for.
            url: "http://name.invalid/x",
            checksum: None,
            allowed_urls: AllowedUrls::NoDowngrade,
            missing_file_hint: "",
            part: cache.join("x.part"),
            part_record: cache.join("x.part.json"),
            bytes_max: 1,
            cancel: &Cancel::default(),
            progress: &|_, _| (),
            check_head: &|_| Ok(()),
        };
        let Err(TransferFailure::Final(error)) = transfer.run() else { panic!("it was opened") };
        assert!(error.message().contains("x.part"), "{error}");
        assert_eq!(std::fs::read(&file).unwrap(), b"kept");
    }
}
