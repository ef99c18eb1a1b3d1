//! Bounded access to an untrusted disk, for the readers of partition tables and file systems.
//!
//! A disk's own data decides how much of it is read, and how often, so even a small image could keep a reader busy
//! forever. A file system is therefore read through a [`DiskRange`], which confines it to its partition and charges
//! each read to a [`ReadBudget`]. All readers of one disk share that budget of bytes, time and memory.

use std::cell::{Cell, OnceCell};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use crate::disk::qcow2::DiskChain;

/// The time limit for reading one disk. Extracting a kernel takes a second or two, and more on a slow or busy host.
const READ_TIMEOUT: Duration = Duration::from_mins(5);

/// A virtual disk that can be read at any offset: a raw file, or a chain of overlays.
pub(crate) trait ImageDisk {
    fn length_bytes(&self) -> io::Result<u64>;

    /// Fills `buffer`. Beyond the end of the disk, a file fails and a chain reads zeros.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

impl ImageDisk for File {
    fn length_bytes(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(self, buffer, offset)
    }
}

impl ImageDisk for DiskChain {
    fn length_bytes(&self) -> io::Result<u64> {
        Ok(DiskChain::length_bytes(self))
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read(buffer, offset).map_err(io::Error::other)
    }
}

/// Why something on a disk cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum DiskReadError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("it is damaged: {0}")]
    Damaged(&'static str),
    #[error("it uses {0}, which fleetbox cannot read")]
    Unsupported(&'static str),
    /// Names the resource that ran out.
    #[error("reading it takes more {0} than kernel extraction allows")]
    OverBudget(&'static str),
}

impl DiskReadError {
    /// Whether a retry might succeed. Such an error is the host's fault, and says nothing about the image. It must
    /// therefore not be cached as the result for that image. An unexpected end of file does not count, because it means
    /// that the image is too short.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Io(error) => error.kind() != io::ErrorKind::UnexpectedEof,
            Self::OverBudget(resource) => *resource == TIME,
            Self::Damaged(_) | Self::Unsupported(_) => false,
        }
    }
}

/// The only resource whose use depends on the host as well as on the image.
const TIME: &str = "time";

/// How much work may still be spent on one disk. Once any limit is exceeded, every further step fails.
#[derive(Debug)]
pub(super) struct ReadBudget {
    remaining_bytes: Cell<u64>,
    remaining_records: Cell<usize>,
    deadline: Instant,
    is_exhausted: Cell<bool>,
    /// The first transient error, even if its reader has carried on.
    host_failure: OnceCell<String>,
}

impl ReadBudget {
    /// Enough for a kernel and an initrd of the maximum size, even if they are read in the smallest blocks.
    const READ_BYTES: u64 = 8 << 30;
    /// What a step costs in addition to the bytes it reads. This limits a reader to two million steps, however small.
    const STEP_BYTES: u64 = 4096;
    /// The maximum number of journal records. Each takes a few dozen bytes of memory.
    const RECORDS: usize = 1 << 20;

    pub(super) fn new() -> Self {
        Self {
            remaining_bytes: Cell::new(Self::READ_BYTES),
            remaining_records: Cell::new(Self::RECORDS),
            deadline: Instant::now() + READ_TIMEOUT,
            is_exhausted: Cell::new(false),
            host_failure: OnceCell::new(),
        }
    }

    /// Charges for one *step*, which is a read or a lookup. `bytes` may be 0.
    pub(super) fn charge_step(&self, bytes: usize) -> Result<(), DiskReadError> {
        let cost = Self::STEP_BYTES.saturating_add(bytes as u64);
        if self.is_exhausted.get() || cost > self.remaining_bytes.get() {
            return Err(self.exhaust("steps"));
        }
        self.remaining_bytes.set(self.remaining_bytes.get() - cost);
        if Instant::now() > self.deadline {
            return Err(self.exhaust(TIME));
        }
        Ok(())
    }

    /// Charges for one journal record that is kept in memory.
    pub(super) fn charge_record(&self) -> Result<(), DiskReadError> {
        let Some(remaining) = self.remaining_records.get().checked_sub(1) else {
            return Err(self.exhaust("memory"));
        };
        self.remaining_records.set(remaining);
        Ok(())
    }

    fn exhaust(&self, resource: &'static str) -> DiskReadError {
        self.is_exhausted.set(true);
        self.remember(DiskReadError::OverBudget(resource))
    }

    fn remember(&self, error: DiskReadError) -> DiskReadError {
        if error.is_transient() {
            self.host_failure.get_or_init(|| error.to_string());
        }
        error
    }

    /// Describes the first read that has failed because of the host rather than the image.
    pub(super) fn host_failure(&self) -> Option<&str> {
        self.host_failure.get().map(String::as_str)
    }
}

/// A part of a disk, usually a partition. Nothing outside it can be read.
#[derive(Clone, Copy)]
pub(super) struct DiskRange<'a> {
    pub disk: &'a dyn ImageDisk,
    pub offset_bytes: u64,
    pub length_bytes: u64,
    pub budget: &'a ReadBudget,
}

impl DiskRange<'_> {
    /// Fills `buffer`. `offset` is relative to the start of the range.
    pub(super) fn read(&self, buffer: &mut [u8], offset: u64) -> Result<(), DiskReadError> {
        self.budget.charge_step(buffer.len())?;
        let end = offset.checked_add(buffer.len() as u64);
        if end.is_none_or(|end| end > self.length_bytes) {
            return Err(DiskReadError::Damaged("it refers to an offset beyond its end"));
        }
        let read = self.disk.read_exact_at(buffer, self.offset_bytes.saturating_add(offset));
        read.map_err(|error| self.budget.remember(error.into()))
    }
}

// These read a little-endian or big-endian field. They panic if it is outside `bytes`, so they are only for constant
// offsets in structures of a known length.

pub(super) fn le16(bytes: &[u8], offset: usize) -> u16 {
    bytes[offset..offset + 2].iter().rev().fold(0, |value, byte| value << 8 | u16::from(*byte))
}

pub(super) fn le32(bytes: &[u8], offset: usize) -> u32 {
    bytes[offset..offset + 4].iter().rev().fold(0, |value, byte| value << 8 | u32::from(*byte))
}

pub(super) fn le64(bytes: &[u8], offset: usize) -> u64 {
    u64::from(le32(bytes, offset)) | u64::from(le32(bytes, offset + 4)) << 32
}

pub(super) fn be32(bytes: &[u8], offset: usize) -> u32 {
    le32(bytes, offset).swap_bytes()
}
