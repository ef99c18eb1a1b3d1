//! Owns one attempt to fetch a file over HTTP, into a partial file that the next attempt continues. It must not know
//! what an image is, nor retry.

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

/// The pause between reports of progress. People read them; more frequent reports would only cost time.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
const BUFFER_BYTES: usize = 256 << 10;
/// The number of bytes that arrive between two checks of the file's size and of the disk's free space.
const SPACE_CHECK_INTERVAL_BYTES: u64 = 64 << 20;

/// Why an attempt failed.
pub(crate) enum TransferFailure {
    /// Another attempt may succeed.
    Transient(Error),
    /// Another attempt would fail, too.
    Final(Error),
}

impl From<Error> for TransferFailure {
    fn from(error: Error) -> Self {
        TransferFailure::Final(error)
    }
}

/// The cause of a failure if the server no longer has a pinned file.
#[derive(Debug)]
struct NotPublished(StatusCode);

impl std::fmt::Display for NotPublished {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the server answered {}", self.0)
    }
}

impl std::error::Error for NotPublished {}

pub(super) fn is_not_published(error: &Error) -> bool {
    std::error::Error::source(error).is_some_and(<dyn std::error::Error>::is::<NotPublished>)
}

/// One file to fetch.
pub(crate) struct Transfer<'a> {
    pub url: &'a str,
    /// The checksum that the file must have. A file with another one is refused, and discarded.
    pub checksum: Option<&'a Checksum>,
    pub allowed_urls: AllowedUrls,
    /// The hint if the server does not have a file with a checksum. Publishers remove dated files after some months.
    pub if_aged: &'a str,
    pub part: PathBuf,
    pub part_record: PathBuf,
    /// The maximum size of the file, in bytes, whether or not the server tells its length.
    pub bytes_max: u64,
    pub cancel: &'a Cancel,
    pub progress: &'a dyn Fn(u64, Option<u64>),
    /// Gets the file's first [`HEAD_BYTES`] as soon as they are here. An error ends the transfer, and nothing is kept.
    pub check_head: &'a dyn Fn(&[u8]) -> Result<()>,
}

/// A file that was fetched whole.
#[derive(Debug)]
pub(crate) struct FetchedFile {
    pub sha256: String,
    /// What the server tells versions of the file apart by: an entity tag or a date.
    pub server_version: Option<String>,
}

/// The record of the file that the bytes in the partial file belong to.
#[derive(Serialize, Deserialize)]
struct PartRecord {
    url: String,
    /// The server's identifier for this version of the file. It is sent back as `If-Range`.
    validator: String,
}

/// The partial file, and the checksum of its bytes so far.
struct PartialFile {
    file: File,
    hash: DownloadHasher,
    length: u64,
    validator: Option<String>,
}

impl Transfer<'_> {
    /// Makes one attempt. On success the partial file is the whole file. After a failure the partial file stays for the
    /// next attempt, unless it is empty or the disk is full.
    pub(crate) fn run(&self) -> Result<FetchedFile, TransferFailure> {
        self.fetch().inspect_err(|failure| {
            let (TransferFailure::Final(error) | TransferFailure::Transient(error)) = failure;
            let is_empty =
                self.part.symlink_metadata().is_ok_and(|it| it.is_file() && it.len() == 0);
            if (is_empty || error.kind() == ErrorKind::NoSpace) && self.discard().is_err() {
                log::warn!("{} could not be removed", self.part.display());
            }
        })
    }

    pub(crate) fn discard(&self) -> Result<()> {
        for path in [&self.part_record, &self.part] {
            optional::remove_file(path)?;
        }
        Ok(())
    }

    /// Refuses the whole file, and discards it, if its checksum is not the promised one.
    fn finish(&self, part: PartialFile, server_version: Option<String>) -> Result<FetchedFile> {
        let (sha256, found) = part.hash.finish();
        let Some(promised) = self.checksum.filter(|promised| **promised != found) else {
            return Ok(FetchedFile { sha256, server_version });
        };
        self.discard()?;
        let ((kind, found), (_, promised)) = (found.parts(), promised.parts());
        let what = format!("the {kind} of {} is {found}, but {promised} was expected", self.url);
        Err(Error::new(ErrorKind::ChecksumMismatch, what)
            .hint("the download was discarded; try again, and if it still fails, do not trust the mirror or proxy"))
    }

    fn fetch(&self) -> Result<FetchedFile, TransferFailure> {
        let mut part = self.open_part()?;
        let response = self.request(&part)?;
        match response.status() {
            StatusCode::PARTIAL_CONTENT if range_start(response.headers()) == Some(part.length) => {
            }
            StatusCode::OK => self.restart(&mut part, response.headers())?,
            StatusCode::PARTIAL_CONTENT => {
                self.discard()?;
                return Err(self.transient("the server sent the wrong byte range"));
            }
            // An earlier attempt got everything.
            StatusCode::RANGE_NOT_SATISFIABLE
                if complete_length(response.headers()) == Some(part.length) =>
            {
                let server_version = version_header(response.headers());
                return Ok(self.finish(part, server_version)?);
            }
            StatusCode::RANGE_NOT_SATISFIABLE => {
                self.discard()?;
                return Err(self.transient(
                    "the file on the server is shorter than the part already downloaded",
                ));
            }
            status @ (StatusCode::NOT_FOUND | StatusCode::GONE) if self.checksum.is_some() => {
                return Err(self.error().source(NotPublished(status)).hint(self.if_aged).into());
            }
            status => {
                let why = format!("the server answered {status}");
                let is_transient = status.is_server_error()
                    || status == StatusCode::TOO_MANY_REQUESTS
                    || status == StatusCode::REQUEST_TIMEOUT;
                return Err(if is_transient {
                    self.transient(&why)
                } else {
                    self.error().because(&why).into()
                });
            }
        }
        let rest = content_length(response.headers());
        let total = rest.map(|rest| part.length.saturating_add(rest));
        self.check_room(&part, total, rest)?;
        let server_version = version_header(response.headers());
        self.receive(&mut part, response.into_body().into_reader(), total)?;
        Ok(self.finish(part, server_version)?)
    }

    /// Opens the partial file of an earlier attempt, and empties it unless its record names this URL.
    fn open_part(&self) -> Result<PartialFile> {
        let io = |e| Error::io("write", &self.part, e);
        let record: Option<PartRecord> = optional::read_json(&self.part_record);
        let record = record.filter(|record| record.url == self.url);
        let more = if record.is_none() { OFlags::TRUNC } else { OFlags::empty() };
        let flags = OFlags::RDWR | OFlags::CREATE | more;
        let mut file = nofollow::open_file(&self.part, flags).map_err(io)?;
        let mut hash = DownloadHasher::new(self.checksum);
        let mut length = 0;
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            self.cancel.check()?;
            // Reading to the end leaves the position where writing continues.
            let read = file.read(&mut buffer).map_err(io)?;
            if read == 0 {
                break;
            }
            hash.update(&buffer[..read]);
            length += read as u64;
        }
        Ok(PartialFile { file, hash, length, validator: record.map(|record| record.validator) })
    }

    fn request(
        &self,
        part: &PartialFile,
    ) -> Result<ureq::http::Response<ureq::Body>, TransferFailure> {
        let mut headers = Vec::new();
        if let Some(validator) = part.validator.clone().filter(|_| part.length > 0) {
            headers.extend([
                (header::RANGE, format!("bytes={}-", part.length)),
                (header::IF_RANGE, validator),
            ]);
        }
        request::send(&Method::GET, self.url, &headers, self.allowed_urls)
            .map_err(|why| classify_failure(self.error(), why))
    }

    /// Begins again, as the server sends the whole file, and records the server's identifier for it.
    fn restart(&self, part: &mut PartialFile, headers: &HeaderMap) -> Result<()> {
        let io = |e| Error::io("write", &self.part, e);
        optional::remove_file(&self.part_record)?;
        part.file.set_len(0).map_err(io)?;
        std::io::Seek::rewind(&mut part.file).map_err(io)?;
        part.hash = DownloadHasher::new(self.checksum);
        part.length = 0;
        // A weak validator may stand for other bytes, and If-Range does not take one (RFC 9110).
        let validator = header_text(headers, header::ETAG)
            .filter(|tag| !tag.starts_with("W/"))
            .or_else(|| header_text(headers, header::LAST_MODIFIED));
        if let Some(validator) = validator {
            let record = PartRecord { url: self.url.to_owned(), validator };
            write_json(&self.part_record, &record)?;
        }
        Ok(())
    }

    /// Refuses a file that is too large or does not fit on the disk. `rest` is the number of bytes still to come.
    fn check_room(&self, part: &PartialFile, total: Option<u64>, rest: Option<u64>) -> Result<()> {
        if total.unwrap_or(part.length) > self.bytes_max {
            self.discard()?;
            return Err(self
                .error()
                .because(&format!(
                    "the file exceeds the maximum size of {} MiB",
                    self.bytes_max >> 20
                ))
                .hint("check that the URL is correct; the download was discarded"));
        }
        let action = format!("fetch {}", self.url);
        space::check_room(&part.file, &self.part, &action, rest.unwrap_or(0))
    }

    fn receive(
        &self,
        part: &mut PartialFile,
        mut body: impl Read,
        total: Option<u64>,
    ) -> Result<(), TransferFailure> {
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut shown = Instant::now();
        let mut looked_at = part.length;
        (self.progress)(part.length, total);
        loop {
            self.cancel.check()?;
            let read = match body.read(&mut buffer) {
                Ok(read) => read,
                Err(e) if e.kind() == std::io::ErrorKind::Interrupted => continue,
                Err(e) => return Err(TransferFailure::Transient(self.error().source(e))),
            };
            if read == 0 {
                break;
            }
            // The length that the server told may be wrong, so the bytes that arrive are counted.
            let length = part.length + read as u64;
            if length > self.bytes_max || length - looked_at > SPACE_CHECK_INTERVAL_BYTES {
                self.check_room(part, Some(length), None)?;
                looked_at = length;
            }
            part.hash.update(&buffer[..read]);
            part.file.write_all(&buffer[..read]).map_err(|e| Error::io("write", &self.part, e))?;
            part.length = length;
            if (length - read as u64..length).contains(&(HEAD_BYTES as u64)) {
                self.inspect_head(part)?;
            }
            if shown.elapsed() >= PROGRESS_INTERVAL {
                shown = Instant::now();
                (self.progress)(part.length, total);
            }
        }
        (self.progress)(part.length, total);
        if total.is_some_and(|total| part.length != total) {
            return Err(self.transient("the server ended the transfer early"));
        }
        Ok(())
    }

    fn inspect_head(&self, part: &PartialFile) -> Result<()> {
        let mut head = vec![0; HEAD_BYTES];
        part.file.read_exact_at(&mut head, 0).map_err(|e| Error::io("read", &self.part, e))?;
        (self.check_head)(&head).inspect_err(|_| {
            if self.discard().is_err() {
                log::warn!("{} could not be removed", self.part.display());
            }
        })
    }

    fn error(&self) -> Error {
        Error::new(ErrorKind::Download, format!("cannot fetch {}", self.url))
    }

    fn transient(&self, why: &str) -> TransferFailure {
        TransferFailure::Transient(self.error().because(why))
    }
}

/// Whether the server's file still is the version that it had when it was fetched. A server that cannot tell is taken to
/// have a new one.
pub(super) fn is_current(url: &str, fetched: &str) -> Result<bool> {
    let condition =
        if fetched.contains('"') { header::IF_NONE_MATCH } else { header::IF_MODIFIED_SINCE };
    let headers = [(condition, fetched.to_owned())];
    let answer =
        request::send(&Method::HEAD, url, &headers, AllowedUrls::NoDowngrade).map_err(|why| {
            let error = Error::new(
                ErrorKind::Download,
                format!("cannot check for a newer version of {url}"),
            );
            let (TransferFailure::Transient(error) | TransferFailure::Final(error)) =
                classify_failure(error, why);
            error
        })?;
    let is_same = version_header(answer.headers()).as_deref() == Some(fetched);
    Ok(answer.status() == StatusCode::NOT_MODIFIED || answer.status().is_success() && is_same)
}

/// Gives `error` its cause, and decides whether another attempt may get an answer.
fn classify_failure(error: Error, why: HttpRequestFailure) -> TransferFailure {
    use ureq::Error as E;
    match why {
        HttpRequestFailure::Setting(error) => error.into(),
        HttpRequestFailure::Downgrade => error
            .because("the server redirects from https to http")
            .hint("to follow the redirect safely, append #sha256= or #sha512= and the file's checksum to the URL")
            .into(),
        HttpRequestFailure::Untrusted(url) => {
            error.because(&format!("{url} uses plain http, to another host or through a proxy")).into()
        }
        // Which of these limits an endless head meets first depends on how much of it one read returns.
        HttpRequestFailure::Http(E::LargeResponseHeader(..) | E::Protocol(ureq_proto::Error::HttpParseTooManyHeaders)) => {
            error.because("the server's response headers are too long").into()
        }
        HttpRequestFailure::Http(e @ (E::BadUri(_) | E::Http(_) | E::TooManyRedirects | E::InvalidProxyUrl)) => error.source(e).into(),
        HttpRequestFailure::Http(e) => TransferFailure::Transient(error.source(e)),
    }
}

fn version_header(headers: &HeaderMap) -> Option<String> {
    header_text(headers, header::ETAG).or_else(|| header_text(headers, header::LAST_MODIFIED))
}

fn header_text(headers: &HeaderMap, name: HeaderName) -> Option<String> {
    headers.get(name)?.to_str().ok().map(str::to_owned)
}

fn content_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(header::CONTENT_LENGTH)?.to_str().ok()?.trim().parse().ok()
}

/// The first byte of `Content-Range: bytes 5-9/10`.
fn range_start(headers: &HeaderMap) -> Option<u64> {
    let range = headers.get(header::CONTENT_RANGE)?.to_str().ok()?;
    range.trim().strip_prefix("bytes")?.trim_start().split_once('-')?.0.parse().ok()
}

/// The length of the server's file, from the answer to a range that the file does not have (RFC 9110, 14.4).
fn complete_length(headers: &HeaderMap) -> Option<u64> {
    let range = headers.get(header::CONTENT_RANGE)?.to_str().ok()?;
    range.trim().strip_prefix("bytes")?.trim_start().strip_prefix("*/")?.parse().ok()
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
        let (cache, file) = (base.path().join("cache"), base.path().join("file"));
        std::fs::create_dir(&cache).unwrap();
        std::os::unix::fs::chown(&cache, Some(54_321), Some(54_321)).unwrap();
        std::fs::write(&file, "kept").unwrap();
        std::os::unix::fs::symlink(&file, cache.join("x.part")).unwrap();
        let transfer = Transfer {
            // The partial file is opened first, so nothing is asked for.
            url: "http://name.invalid/x",
            checksum: None,
            allowed_urls: AllowedUrls::NoDowngrade,
            if_aged: "",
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
