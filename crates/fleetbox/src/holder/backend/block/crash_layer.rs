//! Makes a disk appear as it would be after a crash, without changing the disk.
//!
//! A crash test first makes a *recording*, a log of the guest's writes, discards and flushes, and of the *marks* with
//! which the workload notes its acknowledged writes. A *crash state* is a point in that log, together with a choice of
//! the unflushed writes that were lost. To show one, this layer maps each surviving range of the disk to its data in
//! the recording. No data is copied, so switching to another state is cheap. What the guest writes on top goes to a
//! scratch file, and is forgotten at the next switch.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::base::error::{Error, Result};
use crate::disk::write_log::{WriteLog, WriteLogger};
use crate::model::crash::{CrashState, DiskEvent, WritePiece};

/// Bounds the memory that a guest's writes can take. This is more than the number of sectors in the largest recording.
const EXTENTS_MAX: usize = 3 << 20;
/// The largest event that [`CrashLayer::copy_state_to`] records.
const COPY_BYTES_MAX: u64 = 1 << 20;

pub(super) struct CrashLayer {
    /// The recording's file.
    pub path: PathBuf,
    log: WriteLog,
    /// An unnamed file with what the guest has written on top of this state, at the same offsets as on the disk.
    scratch: File,
    /// The ranges that this layer covers, by their start. They never overlap.
    extents: BTreeMap<u64, CrashExtent>,
    /// The number of recorded events that came before the crash.
    point: usize,
}

#[derive(Clone, Copy)]
struct CrashExtent {
    end: u64,
    source: ExtentSource,
}

/// Where an extent's data is. Each source is read by disk offset, so an extent can be cut without adjusting it.
#[derive(Clone, Copy)]
enum ExtentSource {
    /// The recorded write with this index.
    Event(usize),
    Scratch,
    Zeros,
}

impl CrashLayer {
    /// Opens the recording at `path`. The layer is empty until [`CrashLayer::show`] is called.
    pub(super) fn open(path: PathBuf, scratch_dir: &Path) -> Result<Self> {
        let scratch = tempfile::tempfile_in(scratch_dir)
            .map_err(|e| Error::io("write to", scratch_dir, e))?;
        let log = WriteLog::open(&path)?;
        Ok(Self { path, log, scratch, extents: BTreeMap::new(), point: 0 })
    }

    /// Switches to a crash state, and forgets what the guest wrote on top of the previous one.
    pub(super) fn show(&mut self, state: &CrashState) -> io::Result<()> {
        self.extents.clear();
        self.point = state.point;
        for WritePiece { event, range } in state.kept(&self.log.events) {
            let source = match self.log.events[event] {
                DiskEvent::Discard(..) => ExtentSource::Zeros,
                _ => ExtentSource::Event(event),
            };
            self.insert_extent(range, source);
        }
        self.scratch.set_len(0)
    }

    /// Starts a new recording with the layer's content as flushed writes, followed by the workload's marks from before
    /// the crash. This lets a test cut the power again while a program recovers from this state. The content counts as
    /// flushed because the second crash must not lose what survived the first. The marks are kept because the writes
    /// that they acknowledge must survive both crashes.
    pub(super) fn copy_state_to(&self, logger: &mut WriteLogger) -> Result<()> {
        for (&start, extent) in &self.extents {
            for offset in (start..extent.end).step_by(COPY_BYTES_MAX as usize) {
                let length = (extent.end - offset).min(COPY_BYTES_MAX) as u32;
                if matches!(extent.source, ExtentSource::Zeros) {
                    logger.add(&DiskEvent::Discard(offset, length), &[])?;
                } else {
                    let mut data = vec![0; length as usize];
                    self.overlay_onto(offset, &mut data)?;
                    logger.add(&DiskEvent::Write(offset, length), &data)?;
                }
            }
        }
        logger.add(&DiskEvent::Flush, &[])?;

        for event in self.log.events.iter().take(self.point) {
            if event.mark().is_some() {
                logger.add(event, &[])?;
            }
        }
        Ok(())
    }

    /// Applies a guest's write to the range, or a discard if `data` is empty.
    pub(super) fn change(&mut self, range: Range<u64>, data: &[u8]) -> io::Result<()> {
        if self.extents.len() > EXTENTS_MAX {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.scratch.write_all_at(data, range.start)?;
        let source = if data.is_empty() { ExtentSource::Zeros } else { ExtentSource::Scratch };
        self.insert_extent(range, source);
        Ok(())
    }

    /// Maps the range to `source`, in place of whatever covered it before.
    fn insert_extent(&mut self, range: Range<u64>, source: ExtentSource) {
        if range.is_empty() {
            return;
        }
        // Remove the overlapping extents from right to left, and put back any part that sticks out on either side.
        while let Some((&old_start, &old)) = self.extents.range(..range.end).next_back()
            && old.end > range.start
        {
            self.extents.remove(&old_start);
            if old_start < range.start {
                self.extents.insert(old_start, CrashExtent { end: range.start, ..old });
            }
            if old.end > range.end {
                self.extents.insert(range.end, old);
            }
        }
        self.extents.insert(range.start, CrashExtent { end: range.end, source });
    }

    /// Applies the layer to `bytes`, which were read from the disk at `offset`.
    pub(super) fn overlay_onto(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        // Walk backwards from the end of the request, because the first overlapping extent may start before `offset`.
        for (&start, extent) in self.extents.range(..end).rev() {
            if extent.end <= offset {
                break;
            }
            let from = start.max(offset);
            let to = extent.end.min(end);
            let part = &mut bytes[(from - offset) as usize..(to - offset) as usize];
            match extent.source {
                ExtentSource::Event(event) => self.log.read(event, from, part)?,
                ExtentSource::Scratch => self.scratch.read_exact_at(part, from)?,
                ExtentSource::Zeros => part.fill(0),
            }
        }
        Ok(())
    }
}
