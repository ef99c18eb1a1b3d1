//! Owns the file of a recording. It has the format of Linux's dm-log-writes (`drivers/md/dm-log-writes.c`): a sector with a
//! header, then for each entry a sector and the data that was written. Numbers are little-endian.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::OFlags;

use crate::base::error::{Error, ErrorKind, Result};
use crate::model::crash::{DiskEvent, END_MARK, MARK_BYTES_MAX, SECTOR_BYTES};
use crate::sys::nofollow;

const MAGIC: u64 = 0x006a_7366_7773_6872;
const VERSION: u64 = 1;
const FLUSH: u64 = 1;
const FUA: u64 = 1 << 1;
const DISCARD: u64 = 1 << 2;
const MARK: u64 = 1 << 3;
/// With these limits all events fit into one answer of an engine.
const ENTRIES_MAX: u64 = 200_000;
const MARKS_BYTES_MAX: usize = 1 << 20;

/// Four numbers and a text.
fn encode_sector(numbers: [u64; 4], text: &str) -> Vec<u8> {
    let mut sector = [numbers.map(u64::to_le_bytes).as_flattened(), text.as_bytes()].concat();
    sector.resize(SECTOR_BYTES as usize, 0);
    sector
}

/// Appends to a recording, which may go into a pipe.
pub(crate) struct WriteLogger {
    file: File,
    entries: u64,
    bytes: u64,
    bytes_max: u64,
    marks_bytes: usize,
}

impl WriteLogger {
    pub(crate) fn new(mut file: File, bytes_max: u64) -> Result<Self> {
        file.write_all(&encode_sector([MAGIC, VERSION, 0, SECTOR_BYTES], ""))
            .map_err(write_failed)?;
        Ok(Self { file, entries: 0, bytes: SECTOR_BYTES, bytes_max, marks_bytes: 0 })
    }

    pub(crate) fn entries(&self) -> u64 {
        self.entries
    }

    pub(crate) fn add(&mut self, event: &DiskEvent, data: &[u8]) -> Result<()> {
        let (flags, text) = match event {
            DiskEvent::Write(..) => (0, ""),
            DiskEvent::Fua(..) => (FUA, ""),
            DiskEvent::Discard(..) => (DISCARD, ""),
            DiskEvent::Flush => (FLUSH, ""),
            DiskEvent::Mark(text) => (MARK, text.as_str()),
        };
        let range = event.range();
        if !(range.start | range.end).is_multiple_of(SECTOR_BYTES) || text.len() > MARK_BYTES_MAX {
            return Err(write_failed(io::ErrorKind::InvalidInput.into()));
        }
        self.entries += 1;
        self.bytes += SECTOR_BYTES + data.len() as u64;
        self.marks_bytes += text.len();
        let outgrown = |limit: String, hint| {
            Err(Error::refused(format!("the recording exceeded its limit of {limit}"), hint))
        };
        if self.bytes > self.bytes_max {
            return outgrown(
                format!("{} MiB", self.bytes_max >> 20),
                "record a shorter workload, or raise the limit",
            );
        }
        if self.entries > ENTRIES_MAX || self.marks_bytes > MARKS_BYTES_MAX {
            return outgrown(
                format!("{ENTRIES_MAX} requests and 1 MiB of marks"),
                "record a shorter workload",
            );
        }
        let numbers = [
            range.start / SECTOR_BYTES,
            (range.end - range.start) / SECTOR_BYTES,
            flags,
            text.len() as u64,
        ];
        self.file
            .write_all(&encode_sector(numbers, text))
            .and_then(|()| self.file.write_all(data))
            .map_err(write_failed)
    }
}

fn write_failed(source: io::Error) -> Error {
    Error::io("write", Path::new("the recording"), source)
}

/// Completes the header of a recording that has ended.
pub(crate) fn finish(file: &File, entries: u64) -> Result<()> {
    file.write_all_at(&encode_sector([MAGIC, VERSION, entries, SECTOR_BYTES], ""), 0)
        .map_err(write_failed)
}

/// A complete recording of a [`WriteLogger`].
pub(crate) struct WriteLog {
    file: File,
    /// All but the last mark.
    pub events: Vec<DiskEvent>,
    /// Where the data of each event is.
    data_offsets: Vec<u64>,
}

impl WriteLog {
    pub(crate) fn open(path: &Path) -> Result<Self> {
        nofollow::open_file(path, OFlags::RDONLY).and_then(Self::index).map_err(|e| {
            Error::new(
                ErrorKind::SnapshotUnusable,
                format!("cannot read the recording {}", path.display()),
            )
            .source(e)
            .hint("run the crash test again")
        })
    }

    fn index(file: File) -> io::Result<Self> {
        let damaged = || io::Error::other("it is damaged");
        let read = |at| {
            let mut sector = [0; SECTOR_BYTES as usize];
            file.read_exact_at(&mut sector, at)?;
            io::Result::Ok((
                [0, 1, 2, 3].map(|place| u64::from_le_bytes(sector.as_chunks().0[place])),
                sector,
            ))
        };
        let ([MAGIC, VERSION, entries @ ..=ENTRIES_MAX, SECTOR_BYTES], _) = read(0)? else {
            return Err(damaged());
        };
        let (mut events, mut data_offsets, mut at) = (Vec::new(), Vec::new(), SECTOR_BYTES);
        for _ in 0..entries {
            let ([first, sectors, flags, text_bytes], sector) = read(at)?;
            let offset = first.checked_mul(SECTOR_BYTES).ok_or_else(damaged)?;
            let bytes =
                u32::try_from(sectors.saturating_mul(SECTOR_BYTES)).map_err(|_| damaged())?;
            let text = sector[32..].get(..text_bytes as usize).ok_or_else(damaged)?;
            events.push(match flags {
                0 => DiskEvent::Write(offset, bytes),
                FUA => DiskEvent::Fua(offset, bytes),
                DISCARD => DiskEvent::Discard(offset, bytes),
                FLUSH => DiskEvent::Flush,
                MARK => DiskEvent::Mark(String::from_utf8_lossy(text).into_owned()),
                _ => return Err(damaged()),
            });
            data_offsets.push(at + SECTOR_BYTES);
            at += SECTOR_BYTES + if flags == DISCARD { 0 } else { bytes.into() };
        }
        events.pop_if(|last| last.mark() == Some(END_MARK)).ok_or_else(damaged)?;
        Ok(Self { file, events, data_offsets })
    }

    /// Reads what a write has put at that offset of the disk.
    pub(crate) fn read(&self, event: usize, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(
            into,
            self.data_offsets[event] + (offset - self.events[event].range().start),
        )
    }
}
