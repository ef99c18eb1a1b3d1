//! Uploads a caller's files to a remote host, which stores each as a *blob* that is named after its digest.
//!
//! Disk images are mostly empty. So a file is divided into fixed-size chunks, and the chunks that contain only zeros
//! are neither hashed nor sent. An upload uses one `blob` stream:
//!
//! 1. The caller sends the [`BlobId`].
//! 2. The host answers with the offset at which to start, or with `null` if it already has the blob.
//! 3. The caller sends each chunk as its offset followed by a zstd frame, and ends the stream.
//! 4. The host verifies the digest, and answers `null`.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::link::{HostLink, OpenStream};
use super::stream::{StreamPart, StreamReader, StreamWriter};
use crate::base::codec::{garbled, parse};
use crate::base::digest::Sha256;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::{Listeners, ProgressSink, Stage};
use crate::base::text::hex;
use crate::base::work;
use crate::disk::{space, sparse};
use crate::engine::images;
use crate::model::file_name::SafeFileName;
use crate::model::spec::Arch;
use crate::store::expiry;
use crate::store::lock::{self, Lock};
use crate::store::optional;
use crate::store::paths::Paths;
use crate::store::whole::make_private_dir;
use crate::sys::{holes, nofollow};

const CHUNK_BYTES: u64 = 256 << 10;
/// An interrupted upload of at least this size is kept, and the next upload continues it.
const RESUMABLE_BYTES_MIN: u64 = 16 << 20;
/// The length of a SHA-256 digest in hexadecimal.
const DIGEST_CHARS: usize = 64;
/// One of zstd's fast levels.
const COMPRESSION_LEVEL: i32 = -1;
/// How many compressed chunks may wait to be sent.
const QUEUED_CHUNKS_MAX: usize = 4;

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct BlobId {
    pub digest: SafeFileName,
    pub length: u64,
}

/// Calls `visit` with the offset and bytes of each chunk from `offset` to `length`, except for chunks of zeros.
///
/// The result depends only on the file's content, not on where its holes are. Two copies of a file thus get the same
/// digest, even on different file systems.
fn for_each_chunk(
    file: &File,
    mut offset: u64,
    length: u64,
    mut visit: impl FnMut(u64, &[u8]) -> Result<()>,
) -> Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES as usize];
    let zeros = vec![0; CHUNK_BYTES as usize];
    // Skip holes without reading them.
    while offset < length
        && let Some(extent) = holes::next_data_range(file, offset)?
        && extent.start < length
    {
        // An extent can begin anywhere, but chunks are aligned.
        offset = extent.start - extent.start % CHUNK_BYTES;
        while offset < extent.end.min(length) {
            let chunk = &mut buffer[..CHUNK_BYTES.min(length - offset) as usize];
            file.read_exact_at(chunk, offset)?;
            if *chunk != zeros[..chunk.len()] {
                visit(offset, chunk)?;
            }
            offset += CHUNK_BYTES;
        }
    }
    Ok(())
}

/// Hashes the file's length, and the offset and bytes of each chunk that is not all zeros.
pub(super) async fn identify(file: &File) -> Result<BlobId> {
    let file = file.try_clone()?;
    let length = file.metadata()?.len();
    work::run("hash a file", move |cancel| {
        let mut digest = Sha256::new();
        digest.update(length.to_be_bytes());
        for_each_chunk(&file, 0, length, |offset, chunk| {
            digest.update(offset.to_be_bytes());
            digest.update(chunk);
            cancel.check()
        })?;
        Ok(BlobId { digest: SafeFileName(hex(&digest.finalize())), length })
    })
    .await
}

pub(super) fn encode_chunk(offset: u64, chunk: &[u8]) -> Result<Vec<u8>> {
    Ok([&offset.to_be_bytes()[..], &zstd::bulk::compress(chunk, COMPRESSION_LEVEL)?].concat())
}

/// The caller's side of an upload. Nothing is transferred if the host already has the blob.
pub(super) async fn send(
    link: &Arc<HostLink>,
    file: File,
    id: &BlobId,
    listeners: &Listeners,
) -> Result<()> {
    link.set_connect_listener(listeners);
    let OpenStream { mut reader, mut writer } = link.open("blob", id).await?;
    let start_offset: Option<u64> = parse(&link.answer(&mut reader, listeners).await?)?;
    let Some(start_offset) = start_offset else { return Ok(()) };

    // A thread reads and compresses the next chunks while this task sends the previous ones.
    let length = id.length;
    let (chunk_sender, mut chunks) = tokio::sync::mpsc::channel(QUEUED_CHUNKS_MAX);
    let compress = work::run("pack a file", move |cancel| {
        for_each_chunk(&file, start_offset, length, |offset, chunk| {
            // This only fails if `transmit` has given up, and then the host's answer reports why.
            drop(chunk_sender.blocking_send((offset, encode_chunk(offset, chunk)?)));
            cancel.check()
        })
    });
    let transmit = async {
        let progress = listeners.of(0);
        progress.begin(Stage::Upload);
        // A failed write just ends the loop, because the host's answer has the real reason.
        while let Some((offset, chunk)) = chunks.recv().await
            && writer.data(&chunk).await.is_ok()
        {
            progress.advance(Stage::Upload, length.min(offset + CHUNK_BYTES), Some(length));
        }
        // This unblocks the thread if it is waiting for room in the channel.
        drop(chunks);
        writer.end();
        Ok(())
    };

    // The answer is awaited at the same time, because the host may fail early, for example with a full disk.
    tokio::try_join!(biased; compress, transmit, link.answer(&mut reader, listeners)).map(drop)
}

/// The locked file of an upload in progress. Dropping it removes the file, unless it is large enough to be worth
/// resuming.
struct PartialBlob {
    path: PathBuf,
    _lock: Lock,
}

impl Drop for PartialBlob {
    fn drop(&mut self) {
        if self.path.metadata().is_ok_and(|file| file.len() < RESUMABLE_BYTES_MIN) {
            drop(optional::remove_file(&self.path));
        }
    }
}

/// The engine's side of an upload.
pub(super) async fn receive(
    paths: &Paths,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
) -> Result<()> {
    let id: BlobId = reader.message().await?;
    let digest = &id.digest.0;
    if digest.len() != DIGEST_CHARS || !digest.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(garbled("a blob name is not a digest"));
    }
    let paths = paths.open()?;
    let blob = paths.blobs().join(digest);
    space::check_disk_bytes(id.length, &blob)?;
    paths.prepare_root()?;
    make_private_dir(&paths.blobs())?;

    // Lock before looking for the blob. If several callers upload the same file, the later ones wait and then find it.
    let partial_path = blob.with_extension("part");
    let partial_lock = lock::lock(&partial_path, || ()).await?;
    let partial = PartialBlob { path: partial_path, _lock: partial_lock };
    if let Ok(file) = nofollow::open_file(&blob, OFlags::RDONLY) {
        // Postpone the blob's expiry. Only the access time may change: the modification time is part of the cache keys
        // of saved first boots that used this file.
        file.set_times(std::fs::FileTimes::new().set_accessed(SystemTime::now()))
            .map_err(|e| Error::io("write", &blob, e))?;
    } else {
        receive_chunks(&id, &partial.path, &blob, reader, writer).await?;
    }
    drop(partial);
    writer.data(b"null").await
}

/// Receives the chunks that the partial file still lacks, verifies the result, and renames it to `blob`.
async fn receive_chunks(
    id: &BlobId,
    partial_path: &Path,
    blob: &Path,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
) -> Result<()> {
    let write_error = |e| Error::io("write", blob, e);
    let file = nofollow::open_file(partial_path, OFlags::RDWR).map_err(write_error)?;

    // Continue an earlier upload. Round down to a chunk boundary, because its last chunk may be incomplete.
    let existing_bytes = file.metadata().map_err(write_error)?.len().min(id.length);
    let mut next_offset = existing_bytes - existing_bytes % CHUNK_BYTES;
    writer.data(next_offset.to_string().as_bytes()).await?;

    let corrupt = || garbled("a blob chunk is corrupt");
    while let Some(part) = reader.next().await? {
        let (offset, chunk) = decode_chunk(&part).ok_or_else(corrupt)?;
        // Chunks must come in order and stay within the announced length. The gaps between them are zeros.
        if offset < next_offset || offset.saturating_add(chunk.len() as u64) > id.length {
            return Err(corrupt());
        }
        space::check_room(&file, blob, "receive a file", CHUNK_BYTES)?;
        sparse::write(&file, &chunk, offset).map_err(write_error)?;
        next_offset = offset + CHUNK_BYTES;
        // The work above blocks the thread, so give the other streams a turn.
        tokio::task::yield_now().await;
    }
    // Zeros at the end of the file were not sent.
    file.set_len(id.length).map_err(write_error)?;

    if identify(&file).await?.digest.0 != id.digest.0 {
        // Empty the file, so that the next upload does not continue from bad data.
        file.set_len(0).map_err(write_error)?;
        return Err(Error::new(
            ErrorKind::ChecksumMismatch,
            "an uploaded file does not match its digest",
        )
        .hint("try again, and do not modify the file during the upload"));
    }
    work::run("sync a file", move |_| Ok(file.sync_all())).await?.map_err(write_error)?;
    nofollow::rename(partial_path, blob).map_err(write_error)
}

/// The offset and bytes of a chunk, or `None` if the part is malformed or expands to more than a chunk.
fn decode_chunk(part: &StreamPart) -> Option<(u64, Vec<u8>)> {
    let StreamPart::Data(data) = part else { return None };
    let (offset, compressed) = data.split_first_chunk()?;
    let chunk = zstd::bulk::decompress(compressed, CHUNK_BYTES as usize).ok()?;
    Some((u64::from_be_bytes(*offset), chunk))
}

/// Imports a blob as an image, unless that has been done, and returns the image's name. Returns `None` if the blob has
/// to be uploaded first.
pub(in crate::engine) async fn image(
    paths: &Paths,
    sent: &SafeFileName,
    arch: Arch,
    progress: &ProgressSink,
) -> Result<Option<String>> {
    let alias = image_alias(sent);
    let blob = paths.blobs().join(&sent.0);
    make_private_dir(&paths.blobs())?;
    // If several callers send the same image, one imports it, and the others wait and then find it.
    let _lock = lock::lock(&blob.with_extension("lock"), || ()).await?;
    if images::check(paths, &alias, arch).is_err() {
        if !blob.exists() {
            return Ok(None);
        }
        images::import_image(paths, &blob, &alias, arch, false, progress).await?;
        expire_soon(&blob);
    }
    Ok(Some(alias))
}

/// Backdates a blob so that it expires in ten minutes. An imported image is a copy, so its blob only has to stay for
/// other callers that are importing it at the same time.
pub(in crate::engine) fn expire_soon(blob: &Path) {
    let last_used = SystemTime::now() - expiry::UNUSED_LIMIT + Duration::from_mins(10);
    let times = std::fs::FileTimes::new().set_accessed(last_used).set_modified(last_used);
    // If this fails, the blob expires at the usual time.
    drop(nofollow::open_file(blob, OFlags::RDONLY).and_then(|file| file.set_times(times)));
}

/// The name of the image that is imported from a blob.
pub(super) fn image_alias(sent: &SafeFileName) -> String {
    format!("sent-{:.32}", sent.0)
}

/// Removes the blobs that have not been used for a long time, and returns their paths. VMs are not affected, because
/// they have their own copies or links.
pub(in crate::engine) fn remove_unused(paths: &Paths) -> Result<Vec<PathBuf>> {
    let is_old = |time: std::io::Result<SystemTime>| time.is_ok_and(expiry::has_expired);
    let mut expired = Vec::new();
    for entry in optional::entries(&paths.blobs())? {
        let path = entry.path();
        let Ok(metadata) = path.metadata() else { continue };
        // An upload sets the modification time, and each reuse sets only the access time.
        if metadata.is_file() && is_old(metadata.accessed()) && is_old(metadata.modified()) {
            expired.push(path);
        }
    }
    for path in &expired {
        optional::remove_file(path)?;
    }
    Ok(expired)
}
