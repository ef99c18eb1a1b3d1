//! Owns a caller's files on another host: their digests, their transfer, and their place in the state directory.
//!
//! A file is its length and those of its chunks that are not all zeros, so holes cost nothing. On the wire a chunk is its
//! offset and a frame of zstd.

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
use crate::model::file_name::FileWord;
use crate::model::spec::Arch;
use crate::store::expiry;
use crate::store::lock::{self, Lock};
use crate::store::optional;
use crate::store::paths::Paths;
use crate::store::whole::make_private_dir;
use crate::sys::{holes, nofollow};

const CHUNK_BYTES: u64 = 256 << 10;
/// A transfer that is cut after this many bytes is kept, and the next one goes on from there.
const RESUMABLE_BYTES_MIN: u64 = 16 << 20;

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct BlobId {
    pub digest: FileWord,
    pub length: u64,
}

/// Calls `take` with the offset and the bytes of each chunk from `at` on.
fn for_each_chunk(
    file: &File,
    mut at: u64,
    length: u64,
    mut take: impl FnMut(u64, &[u8]) -> Result<()>,
) -> Result<()> {
    let (mut chunk, zeros) = (vec![0; CHUNK_BYTES as usize], vec![0; CHUNK_BYTES as usize]);
    while at < length
        && let Some(data) = holes::next_part(file, at)?.filter(|data| data.start < length)
    {
        at = data.start - data.start % CHUNK_BYTES;
        while at < data.end.min(length) {
            let chunk = &mut chunk[..CHUNK_BYTES.min(length - at) as usize];
            file.read_exact_at(chunk, at)?;
            if *chunk != zeros[..chunk.len()] {
                take(at, chunk)?;
            }
            at += CHUNK_BYTES;
        }
    }
    Ok(())
}

pub(super) async fn identify(file: &File) -> Result<BlobId> {
    let (file, length) = (file.try_clone()?, file.metadata()?.len());
    work::run("hash a file", move |cancel| {
        let mut digest = Sha256::new();
        digest.update(length.to_be_bytes());
        for_each_chunk(&file, 0, length, |at, chunk| {
            digest.update(at.to_be_bytes());
            digest.update(chunk);
            cancel.check()
        })?;
        Ok(BlobId { digest: FileWord(hex(&digest.finalize())), length })
    })
    .await
}

pub(super) fn encode_chunk(at: u64, chunk: &[u8]) -> Result<Vec<u8>> {
    Ok([&at.to_be_bytes()[..], &zstd::bulk::compress(chunk, -1)?].concat())
}

/// Sends the file, unless the host has it.
pub(super) async fn send(
    link: &Arc<HostLink>,
    file: File,
    id: &BlobId,
    listeners: &Listeners,
) -> Result<()> {
    link.set_connect_listener(listeners);
    let OpenStream { mut reader, mut writer } = link.open("blob", id).await?;
    let Some(from) = parse(&link.answer(&mut reader, listeners).await?)? else { return Ok(()) };
    let (length, (chunks, mut ready)) = (id.length, tokio::sync::mpsc::channel(4));
    let packing = work::run("pack a file", move |cancel| {
        for_each_chunk(&file, from, length, |at, chunk| {
            drop(chunks.blocking_send((at, encode_chunk(at, chunk)?)));
            cancel.check()
        })
    });
    let sending = async {
        let progress = listeners.of(0);
        progress.begin(Stage::Upload);
        // The answer tells why a write fails.
        while let Some((at, chunk)) = ready.recv().await
            && writer.data(&chunk).await.is_ok()
        {
            progress.advance(Stage::Upload, length.min(at + CHUNK_BYTES), Some(length));
        }
        drop(ready);
        writer.end();
        Ok(())
    };
    tokio::try_join!(biased; packing, sending, link.answer(&mut reader, listeners)).map(drop)
}

/// The file of a transfer, which only the owner of its lock writes.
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

/// Answers with the offset from which it needs the file, and with `null` once it has all of it.
pub(super) async fn receive(
    paths: &Paths,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
) -> Result<()> {
    let BlobId { digest: FileWord(digest), length } = reader.message().await?;
    if digest.len() != 64 || !digest.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(garbled("a blob name is not a digest"));
    }
    let paths = paths.open()?;
    let blob = paths.blobs().join(&digest);
    space::check_disk_bytes(length, &blob)?;
    paths.prepare_root()?;
    make_private_dir(&paths.blobs())?;
    let path = blob.with_extension("part");
    let part = PartialBlob { _lock: lock::lock(&path, || ()).await?, path };
    let failed = |e| Error::io("write", &blob, e);
    if let Ok(file) = nofollow::open_file(&blob, OFlags::RDONLY) {
        // The time of modification is part of the keys of golden snapshots.
        file.set_times(std::fs::FileTimes::new().set_accessed(SystemTime::now()))
            .map_err(failed)?;
    } else {
        let file = nofollow::open_file(&part.path, OFlags::RDWR).map_err(failed)?;
        // The last chunk may have been written in part.
        let mut next =
            file.metadata().map_err(failed)?.len().min(length) / CHUNK_BYTES * CHUNK_BYTES;
        writer.data(next.to_string().as_bytes()).await?;
        while let Some(chunk) = reader.next().await? {
            let (at, chunk) = decode_chunk(&chunk)
                .filter(|(at, chunk)| {
                    *at >= next && at.saturating_add(chunk.len() as u64) <= length
                })
                .ok_or_else(|| garbled("a blob chunk is corrupt"))?;
            space::check_room(&file, &blob, "receive a file", CHUNK_BYTES)?;
            sparse::write(&file, &chunk, at).map_err(failed)?;
            next = at + CHUNK_BYTES;
            tokio::task::yield_now().await;
        }
        file.set_len(length).map_err(failed)?;
        if identify(&file).await?.digest.0 != digest {
            file.set_len(0).map_err(failed)?;
            return Err(Error::new(
                ErrorKind::ChecksumMismatch,
                "an uploaded file does not match its digest",
            )
            .hint("try again, and do not modify the file during the upload"));
        }
        work::run("sync a file", move |_| Ok(file.sync_all())).await?.map_err(failed)?;
        nofollow::rename(&part.path, &blob).map_err(failed)?;
    }
    drop(part);
    writer.data(b"null").await
}

fn decode_chunk(part: &StreamPart) -> Option<(u64, Vec<u8>)> {
    let StreamPart::Data(data) = part else { return None };
    let (at, frame) = data.split_first_chunk()?;
    Some((u64::from_be_bytes(*at), zstd::bulk::decompress(frame, CHUNK_BYTES as usize).ok()?))
}

/// The name of the image that a blob is imported as; `None` if the blob must be sent first.
pub(in crate::engine) async fn image(
    paths: &Paths,
    sent: &FileWord,
    arch: Arch,
    progress: &ProgressSink,
) -> Result<Option<String>> {
    let alias = image_alias(sent);
    let blob = paths.blobs().join(&sent.0);
    make_private_dir(&paths.blobs())?;
    let _turn = lock::lock(&blob.with_extension("lock"), || ()).await?;
    if images::check(paths, &alias, arch).is_err() {
        if !blob.exists() {
            return Ok(None);
        }
        images::import_at(paths, &blob, &alias, arch, false, progress).await?;
        expire_soon(&blob);
    }
    Ok(Some(alias))
}

/// An imported image is a copy, so its blob only has to stay for callers that are importing it at the same time.
pub(in crate::engine) fn expire_soon(blob: &Path) {
    let last_used = SystemTime::now() - expiry::UNUSED_LIMIT + Duration::from_mins(10);
    let times = std::fs::FileTimes::new().set_accessed(last_used).set_modified(last_used);
    // If this fails, the blob expires at the usual time.
    drop(nofollow::open_file(blob, OFlags::RDONLY).and_then(|file| file.set_times(times)));
}

/// The name of the image that is imported from a blob.
pub(super) fn image_alias(sent: &FileWord) -> String {
    format!("sent-{:.32}", sent.0)
}

/// VMs have copies of the blobs that they need, or links to them.
pub(in crate::engine) fn remove_unused(paths: &Paths) -> Result<Vec<PathBuf>> {
    let is_old = |time: std::io::Result<SystemTime>| time.is_ok_and(expiry::has_expired);
    let mut old: Vec<_> =
        optional::entries(&paths.blobs())?.into_iter().map(|entry| entry.path()).collect();
    old.retain(|path| {
        path.metadata()
            .is_ok_and(|it| it.is_file() && is_old(it.accessed()) && is_old(it.modified()))
    });
    old.iter().try_for_each(|path| optional::remove_file(path)).map(|()| old)
}
