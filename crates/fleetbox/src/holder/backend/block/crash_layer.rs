//! Owns a crash state as a layer over a disk: a map from ranges of the disk to places in a recording. Showing a state
//! copies no recorded data, and never changes the disk.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::base::error::{Error, Result};
use crate::disk::write_log::{WriteLog, WriteLogger};
use crate::model::crash::{CrashState, DiskEvent, WritePiece};

/// More than the sectors of the largest recording. It bounds the memory that a guest's writes take.
const EXTENTS_MAX: usize = 3 << 20;

const COPY_BYTES_MAX: u64 = 1 << 20;

pub(super) struct CrashLayer {
    pub path: PathBuf,
    log: WriteLog,
    /// What the guest has written to this state, at the offsets of the disk. The file has no name.
    scratch: File,
    /// The end and the source of each range, by its start. None overlap.
    extents: BTreeMap<u64, (u64, ExtentSource)>,
    /// How many events of the recording came before the state.
    point: usize,
}

#[derive(Clone, Copy)]
enum ExtentSource {
    Event(usize),
    Scratch,
    Zeros,
}

impl CrashLayer {
    pub(super) fn open(path: PathBuf, scratch_dir: &Path) -> Result<Self> {
        let scratch = tempfile::tempfile_in(scratch_dir)
            .map_err(|e| Error::io("write to", scratch_dir, e))?;
        Ok(Self { log: WriteLog::open(&path)?, path, scratch, extents: BTreeMap::new(), point: 0 })
    }

    pub(super) fn show(&mut self, state: &CrashState) -> io::Result<()> {
        self.extents.clear();
        self.point = state.point;
        for WritePiece { event, range } in state.kept(&self.log.events) {
            let is_discard = matches!(self.log.events[event], DiskEvent::Discard(..));
            self.insert_extent(
                range,
                if is_discard { ExtentSource::Zeros } else { ExtentSource::Event(event) },
            );
        }
        self.scratch.set_len(0)
    }

    /// Records the layer as flushed writes, followed by the marks from before the crash.
    pub(super) fn copy_state_to(&self, logger: &mut WriteLogger) -> Result<()> {
        for (&start, &(end, source)) in &self.extents {
            for offset in (start..end).step_by(COPY_BYTES_MAX as usize) {
                let bytes = (end - offset).min(COPY_BYTES_MAX) as u32;
                if matches!(source, ExtentSource::Zeros) {
                    logger.add(&DiskEvent::Discard(offset, bytes), &[])?;
                    continue;
                }
                let mut data = vec![0; bytes as usize];
                self.overlay_onto(offset, &mut data)?;
                logger.add(&DiskEvent::Write(offset, bytes), &data)?;
            }
        }
        logger.add(&DiskEvent::Flush, &[])?;
        let mut marks =
            self.log.events.iter().take(self.point).filter(|event| event.mark().is_some());
        marks.try_for_each(|mark| logger.add(mark, &[]))
    }

    /// Writes to the range, or discards it if there is no data.
    pub(super) fn change(&mut self, range: Range<u64>, data: &[u8]) -> io::Result<()> {
        if self.extents.len() > EXTENTS_MAX {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.scratch.write_all_at(data, range.start)?;
        self.insert_extent(
            range,
            if data.is_empty() { ExtentSource::Zeros } else { ExtentSource::Scratch },
        );
        Ok(())
    }

    fn insert_extent(&mut self, range: Range<u64>, source: ExtentSource) {
        if range.is_empty() {
            return;
        }
        while let Some((&start, &(end, old))) = self.extents.range(..range.end).next_back()
            && end > range.start
        {
            self.extents.remove(&start);
            self.extents.extend((start < range.start).then_some((start, (range.start, old))));
            self.extents.extend((end > range.end).then_some((range.end, (end, old))));
        }
        self.extents.insert(range.start, (range.end, source));
    }

    /// Replaces those of the disk's bytes that the layer has.
    pub(super) fn overlay_onto(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        let last = offset + bytes.len() as u64;
        for (&start, &(end, source)) in
            self.extents.range(..last).rev().take_while(|(_, (end, _))| *end > offset)
        {
            let at = start.max(offset);
            let part = &mut bytes[(at - offset) as usize..(end.min(last) - offset) as usize];
            match source {
                ExtentSource::Event(event) => self.log.read(event, at, part)?,
                ExtentSource::Scratch => self.scratch.read_exact_at(part, at)?,
                ExtentSource::Zeros => part.fill(0),
            }
        }
        Ok(())
    }
}
