//! Parses the text form of a [`Disk`], such as `data:10G,bus=scsi`.
//!
//! Only the syntax is handled here. [`Disk::check`] validates the values.

use std::str::FromStr;

use super::{Bus, Disk, DiskSource};
use crate::base::error::{Error, Result};
use crate::base::words::Worded;

pub(super) const HINT: &str =
    "write NAME:SIZE, NAME:file=PATH or NAME:image=IMAGE, such as data:10G,bus=scsi";

impl From<&str> for Disk {
    /// Parses a disk specification. If it is invalid, the error is reported when the disk is used. To get the error
    /// immediately, use `str::parse`.
    fn from(text: &str) -> Self {
        let (name, rest) = text.split_once(':').unwrap_or((text, ""));
        let invalid = |problem| Self::with_source(name.to_owned(), DiskSource::Invalid(problem));
        let mut parts = rest.split(',');
        let source = parts.next().unwrap_or_default();
        let mut disk = match source.split_once('=') {
            Some(("file", path)) => Self::file(name, path),
            Some(("image", image)) => Self::image(name, image),
            _ if source.is_empty() => invalid("has no size".to_owned()),
            _ => Self::blank(name, source),
        };

        for option in parts {
            let Some(updated) = with_option(disk, option) else {
                return invalid(format!("has the invalid option {option:?}"));
            };
            disk = updated;
        }
        disk
    }
}

/// Applies one option, or returns `None` if it is unknown or its value cannot be parsed.
fn with_option(disk: Disk, option: &str) -> Option<Disk> {
    Some(match option.split_once('=').unwrap_or((option, "")) {
        ("bus", word) => disk.bus(Bus::of_word(word)?),
        ("serial", serial) => disk.serial(serial),
        ("wwn", digits) => disk.wwn(u64::from_str_radix(digits.trim_start_matches("0x"), 16).ok()?),
        ("blocks", sizes) => {
            let (logical, physical) = sizes.split_once('/').unwrap_or((sizes, sizes));
            disk.block_bytes(logical.parse().ok()?, physical.parse().ok()?)
        }
        ("rotational", "") => disk.rotational(),
        ("no-discard", "") => disk.discard(false),
        ("read-only", "") => disk.read_only(),
        ("durable", "") => disk.durable(),
        ("shared", "") => disk.shared(),
        ("multipath", "") => disk.multipath(),
        _ => return None,
    })
}

impl FromStr for Disk {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self> {
        let disk = Self::from(text);
        disk.check()?;
        Ok(disk)
    }
}
