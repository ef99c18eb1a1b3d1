//! Owns the disk that an image is read from, and the limits for reading it: bytes, steps, time and memory. It must not
//! know partitions or file systems.

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use crate::disk::qcow2::DiskChain;

/// How long extracting an image's kernel may take: a second or two, and more on a slow disk or a busy host.
const READ_TIMEOUT: Duration = Duration::from_mins(5);

/// A disk that an image can be read from at any offset.
pub(crate) trait ImageDisk {
    fn length_bytes(&self) -> io::Result<u64>;

    /// Fills `bytes`, or fails if the disk ends before.
    fn read_exact_at(&self, bytes: &mut [u8], at: u64) -> io::Result<()>;
}

impl ImageDisk for File {
    fn length_bytes(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_exact_at(&self, bytes: &mut [u8], at: u64) -> io::Result<()> {
        FileExt::read_exact_at(self, bytes, at)
    }
}

impl ImageDisk for DiskChain {
    fn length_bytes(&self) -> io::Result<u64> {
        Ok(DiskChain::length_bytes(self))
    }

    fn read_exact_at(&self, bytes: &mut [u8], at: u64) -> io::Result<()> {
        self.read(bytes, at).map_err(io::Error::other)
    }
}

/// The reason why something on a disk cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum DiskReadError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("it is damaged: {0}")]
    Damaged(&'static str),
    #[error("it uses {0}, which fleetbox cannot read")]
    Unsupported(&'static str),
    #[error("reading it takes more {0} than kernel extraction allows")]
    OverBudget(&'static str),
}

impl DiskReadError {
    /// Whether another try may succeed, so that the fault tells nothing about the image.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Io(error) => error.kind() != io::ErrorKind::UnexpectedEof,
            Self::OverBudget(what) => *what == TIME,
            Self::Damaged(_) | Self::Unsupported(_) => false,
        }
    }
}

const TIME: &str = "time";

/// The remaining budget for reading one image. An image's own data decides how much of it is read, in which order and
/// how often, so even a small image could keep a reader busy for ever.
#[derive(Debug)]
pub(super) struct ReadBudget {
    remaining_bytes: Cell<u64>,
    remaining_records: Cell<usize>,
    deadline: Instant,
    is_exhausted: Cell<bool>,
}

impl ReadBudget {
    /// This is enough for a kernel and an initrd of the maximum size, read in the smallest blocks.
    const READ_BYTES: u64 = 8 << 30;
    /// The cost of a step in addition to the bytes that it reads. The budget allows two million steps.
    const STEP_BYTES: u64 = 4096;
    /// The maximum number of journal records. Each takes some dozens of bytes of memory.
    const RECORDS: usize = 1 << 20;

    pub(super) fn new() -> Self {
        Self {
            remaining_bytes: Cell::new(Self::READ_BYTES),
            remaining_records: Cell::new(Self::RECORDS),
            deadline: Instant::now() + READ_TIMEOUT,
            is_exhausted: Cell::new(false),
        }
    }

    /// Pays for one step that reads that number of bytes, which may be 0.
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

    /// Pays for one record that is kept in memory.
    pub(super) fn charge_record(&self) -> Result<(), DiskReadError> {
        let left =
            self.remaining_records.get().checked_sub(1).ok_or_else(|| self.exhaust("memory"))?;
        self.remaining_records.set(left);
        Ok(())
    }

    fn exhaust(&self, what: &'static str) -> DiskReadError {
        self.is_exhausted.set(true);
        DiskReadError::OverBudget(what)
    }
}

/// A part of a disk. Nothing outside of it can be read.
#[derive(Clone, Copy)]
pub(super) struct DiskRange<'a> {
    pub disk: &'a dyn ImageDisk,
    pub offset_bytes: u64,
    pub length_bytes: u64,
    pub budget: &'a ReadBudget,
}

impl DiskRange<'_> {
    pub(super) fn read(&self, bytes: &mut [u8], at: u64) -> Result<(), DiskReadError> {
        self.budget.charge_step(bytes.len())?;
        let end = at.checked_add(bytes.len() as u64);
        if end.is_none_or(|end| end > self.length_bytes) {
            return Err(DiskReadError::Damaged("it refers to an offset beyond its end"));
        }
        Ok(self.disk.read_exact_at(bytes, self.offset_bytes.saturating_add(at))?)
    }
}

/// All these functions expect `at` within `bytes`: callers pass constants and slices of known length.
pub(super) fn le16(bytes: &[u8], at: usize) -> u16 {
    bytes[at..at + 2].iter().rev().fold(0, |n, b| n << 8 | u16::from(*b))
}

pub(super) fn le32(bytes: &[u8], at: usize) -> u32 {
    bytes[at..at + 4].iter().rev().fold(0, |n, b| n << 8 | u32::from(*b))
}

pub(super) fn le64(bytes: &[u8], at: usize) -> u64 {
    u64::from(le32(bytes, at)) | u64::from(le32(bytes, at + 4)) << 32
}

pub(super) fn be32(bytes: &[u8], at: usize) -> u32 {
    le32(bytes, at).swap_bytes()
}
