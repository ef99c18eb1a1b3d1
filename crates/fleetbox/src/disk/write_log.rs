//! Writes and reads a *recording*: the writes, discards and flushes that a guest sent to a disk, in order, with the
//! *marks* by which its workload noted acknowledged writes. A crash test rebuilds the disk's possible states after a
//! power cut from it.
//!
//! The format is that of Linux's dm-log-writes (`drivers/md/dm-log-writes.c`). It has one sector for the header, and
//! then one sector for each entry, followed by the data if the entry is a write. Each of these sectors starts with four
//! little-endian 64-bit fields:
//!
//! ```text
//! header:  magic         version       entry count  sector size
//! entry:   first sector  sector count  flags        text length   (then the text of a mark)
//! ```
//!
//! The entry count is only filled in by [`finish`], because the recording may be written through a pipe. Using the
//! kernel's format lets other tools analyze a recording.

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
/// The offset of a mark's text in its sector, after the four fields.
const TEXT_OFFSET: usize = 32;

// The flags of an entry. An ordinary write has none.
const LOG_FLUSH_FLAG: u64 = 1;
/// *Force unit access*: a write that is durable as soon as it completes.
const LOG_FUA_FLAG: u64 = 1 << 1;
const LOG_DISCARD_FLAG: u64 = 1 << 2;
const LOG_MARK_FLAG: u64 = 1 << 3;

// With these limits, all events fit into one response from the engine, the part of fleetbox that manages a possibly
// remote host.
const ENTRIES_MAX: u64 = 200_000;
const MARKS_BYTES_MAX: usize = 1 << 20;

type LogSector = [u8; SECTOR_BYTES as usize];

fn encode_sector(fields: [u64; 4], text: &str) -> Vec<u8> {
    let mut sector = [fields.map(u64::to_le_bytes).as_flattened(), text.as_bytes()].concat();
    sector.resize(SECTOR_BYTES as usize, 0);
    sector
}

fn encode_header(entry_count: u64) -> Vec<u8> {
    encode_sector([MAGIC, VERSION, entry_count, SECTOR_BYTES], "")
}

fn read_sector(file: &File, offset: u64) -> io::Result<LogSector> {
    let mut sector = [0; SECTOR_BYTES as usize];
    file.read_exact_at(&mut sector, offset)?;
    Ok(sector)
}

fn decode_fields(sector: &LogSector) -> [u64; 4] {
    let (words, _) = sector.as_chunks::<8>();
    std::array::from_fn(|index| u64::from_le_bytes(words[index]))
}

/// Appends to a recording. It never seeks, so the file may be a pipe.
pub(crate) struct WriteLogger {
    file: File,
    entries: u64,
    bytes: u64,
    bytes_max: u64,
    /// The total length of the marks' texts.
    marks_bytes: usize,
}

impl WriteLogger {
    /// Starts a recording that may grow to `bytes_max`.
    pub(crate) fn new(mut file: File, bytes_max: u64) -> Result<Self> {
        file.write_all(&encode_header(0)).map_err(write_failed)?;
        Ok(Self { file, entries: 0, bytes: SECTOR_BYTES, bytes_max, marks_bytes: 0 })
    }

    pub(crate) fn entries(&self) -> u64 {
        self.entries
    }

    /// Appends an event. `data` is the content of a write, and empty for other events.
    pub(crate) fn add(&mut self, event: &DiskEvent, data: &[u8]) -> Result<()> {
        let (flags, text) = match event {
            DiskEvent::Write(..) => (0, ""),
            DiskEvent::Fua(..) => (LOG_FUA_FLAG, ""),
            DiskEvent::Discard(..) => (LOG_DISCARD_FLAG, ""),
            DiskEvent::Flush => (LOG_FLUSH_FLAG, ""),
            DiskEvent::Mark(text) => (LOG_MARK_FLAG, text.as_str()),
        };
        // The format can only express whole sectors, and a mark must fit into its entry's sector.
        let range = event.range();
        let is_aligned =
            range.start.is_multiple_of(SECTOR_BYTES) && range.end.is_multiple_of(SECTOR_BYTES);
        if !is_aligned || text.len() > MARK_BYTES_MAX {
            return Err(write_failed(io::ErrorKind::InvalidInput.into()));
        }

        // Count the event before writing it, so that the file never exceeds a limit.
        self.entries += 1;
        self.bytes += SECTOR_BYTES + data.len() as u64;
        self.marks_bytes += text.len();
        self.check_limits()?;

        let first_sector = range.start / SECTOR_BYTES;
        let sector_count = (range.end - range.start) / SECTOR_BYTES;
        let entry = encode_sector([first_sector, sector_count, flags, text.len() as u64], text);
        self.file.write_all(&entry).map_err(write_failed)?;
        self.file.write_all(data).map_err(write_failed)
    }

    fn check_limits(&self) -> Result<()> {
        let exceeded = |limit: String, hint: &str| {
            Error::refused(format!("the recording exceeded its limit of {limit}"), hint)
        };
        if self.bytes > self.bytes_max {
            let limit = format!("{} MiB", self.bytes_max >> 20);
            return Err(exceeded(limit, "record a shorter workload, or raise the limit"));
        }
        if self.entries > ENTRIES_MAX || self.marks_bytes > MARKS_BYTES_MAX {
            let limit = format!("{ENTRIES_MAX} requests and 1 MiB of marks");
            return Err(exceeded(limit, "record a shorter workload"));
        }
        Ok(())
    }
}

fn write_failed(source: io::Error) -> Error {
    Error::io("write", Path::new("the recording"), source)
}

/// Writes the final entry count into the header of a recording that has ended.
pub(crate) fn finish(file: &File, entries: u64) -> Result<()> {
    file.write_all_at(&encode_header(entries), 0).map_err(write_failed)
}

/// A finished recording. The events are held in memory, and the written data stays in the file.
pub(crate) struct WriteLog {
    file: File,
    /// Every event except the mark that ends the recording.
    pub events: Vec<DiskEvent>,
    /// The file offset of each event's data.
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

    /// Reads all entries, and skips over their data.
    fn index(file: File) -> io::Result<Self> {
        let damaged = || io::Error::other("it is damaged");
        let [magic, version, entry_count, sector_bytes] = decode_fields(&read_sector(&file, 0)?);
        let is_known_format = magic == MAGIC && version == VERSION && sector_bytes == SECTOR_BYTES;
        if !is_known_format || entry_count > ENTRIES_MAX {
            return Err(damaged());
        }

        let mut events = Vec::new();
        let mut data_offsets = Vec::new();
        let mut file_offset = SECTOR_BYTES;
        for _ in 0..entry_count {
            let sector = read_sector(&file, file_offset)?;
            let [first_sector, sector_count, flags, text_bytes] = decode_fields(&sector);
            let disk_offset = first_sector.checked_mul(SECTOR_BYTES).ok_or_else(damaged)?;
            let length =
                u32::try_from(sector_count.saturating_mul(SECTOR_BYTES)).map_err(|_| damaged())?;
            let text = sector[TEXT_OFFSET..].get(..text_bytes as usize).ok_or_else(damaged)?;
            events.push(match flags {
                0 => DiskEvent::Write(disk_offset, length),
                LOG_FUA_FLAG => DiskEvent::Fua(disk_offset, length),
                LOG_DISCARD_FLAG => DiskEvent::Discard(disk_offset, length),
                LOG_FLUSH_FLAG => DiskEvent::Flush,
                LOG_MARK_FLAG => DiskEvent::Mark(String::from_utf8_lossy(text).into_owned()),
                _ => return Err(damaged()),
            });

            file_offset += SECTOR_BYTES;
            data_offsets.push(file_offset);
            // A discard has a length, but no data.
            if flags != LOG_DISCARD_FLAG {
                file_offset += u64::from(length);
            }
        }

        // Every complete recording ends with this mark. It is also missing if `finish` never ran, because the header
        // then counts no entries.
        if events.pop_if(|last| last.mark() == Some(END_MARK)).is_none() {
            return Err(damaged());
        }
        Ok(Self { file, events, data_offsets })
    }

    /// Reads the data that the write `events[index]` put at `disk_offset`. The part to read must lie within that write.
    pub(crate) fn read(&self, index: usize, disk_offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let offset_in_write = disk_offset - self.events[index].range().start;
        self.file.read_exact_at(buffer, self.data_offsets[index] + offset_in_write)
    }
}
