//! Owns the settings of an impaired link and an impaired disk. It must not check or apply them.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::words::{Worded, words};

words! {
    /// The direction of traffic on a link, from the VM's point of view.
    ///
    /// ```
    /// assert_eq!(fleetbox::Direction::Out.as_str(), "out");
    /// ```
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum Direction {
        /// Traffic that the VM sends.
        Out = "out",
        /// Traffic that the VM receives.
        In = "in",
    }

    /// Returns the name used by `--direction`.
    pub fn as_str;
}

impl FromStr for Direction {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self> {
        Self::of_word(text).ok_or_else(|| {
            let message = format!("\"{}\" is not a valid direction", text.escape_debug());
            Error::new(ErrorKind::InvalidSetting, message).hint("use out or in")
        })
    }
}

/// The latency, loss and other impairments applied to a link's frames in each direction. The default has no effect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Impairment {
    /// The delay added to each frame.
    pub latency: Duration,
    /// The maximum deviation from `latency`, in either direction.
    pub jitter: Duration,
    /// The fraction of frames that are dropped, from 0 to 1.
    pub loss: f64,
    /// The fraction of frames that are duplicated, from 0 to 1.
    pub duplicate: f64,
    /// The fraction of frames that arrive after the following frame, from 0 to 1.
    pub reorder: f64,
    /// The fraction of frames that arrive with one bit flipped, from 0 to 1.
    pub corrupt: f64,
    /// The maximum IP packet size in bytes, or `None` for no limit. Larger packets are silently dropped.
    pub mtu: Option<u32>,
    /// The direction to impair, or `None` for both.
    pub direction: Option<Direction>,
    /// The bandwidth limit in kbit/s (1000 bits per second), or `None` for no limit.
    pub bandwidth_kbit_per_s: Option<u64>,
}

/// Formats the impairment as CLI options.
impl fmt::Display for Impairment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        for (name, duration) in [("latency", self.latency), ("jitter", self.jitter)] {
            if !duration.is_zero() {
                let text = humantime::format_duration(duration).to_string();
                parts.push(format!("--{name} {}", text.replace(' ', "")));
            }
        }
        for (name, share) in [
            ("loss", self.loss),
            ("duplicate", self.duplicate),
            ("reorder", self.reorder),
            ("corrupt", self.corrupt),
        ] {
            if share > 0.0 {
                // Rounded to hide the digits of the binary form, unless the rounded number differs.
                let percent = (share * 1e8).round() / 1e6;
                #[expect(clippy::float_cmp, reason = "what is read back shall be the same")]
                let same = percent / 100.0 == share;
                parts.push(if same {
                    format!("--{name} {percent}%")
                } else {
                    format!("--{name} {share}")
                });
            }
        }
        if let Some(kbit) = self.bandwidth_kbit_per_s {
            parts.push(match kbit {
                whole if whole % 1_000_000 == 0 => format!("--bandwidth {}gbit", whole / 1_000_000),
                whole if whole % 1000 == 0 => format!("--bandwidth {}mbit", whole / 1000),
                kbit => format!("--bandwidth {kbit}kbit"),
            });
        }
        parts.extend(self.mtu.map(|mtu| format!("--mtu {mtu}")));
        parts.extend(self.direction.map(|only| format!("--direction {}", only.as_str())));
        f.write_str(&parts.join(" "))
    }
}

/// The throttling and errors applied to a guest's disk requests. The default has no effect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct DiskImpairment {
    /// The maximum number of requests per second, or `None` for no limit.
    pub iops: Option<u64>,
    /// The maximum combined read and write throughput in KiB/s, or `None` for no limit.
    pub kib_per_s: Option<u64>,
    /// Whether every read fails.
    pub read_errors: bool,
    /// Whether every write and discard fails. Flushes do not fail.
    pub write_errors: bool,
    /// The delay added to each flush of a durable disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flush_delay: Option<Duration>,
    /// The number of the one write that fails, counted from 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fail_write: Option<u64>,
    /// The number of the one flush that fails, counted from 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fail_flush: Option<u64>,
    /// The 512-byte sector that cannot be read, after [`Vm::damage`](crate::Vm::damage) with a read error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bad_sector: Option<u64>,
}

/// Chooses one flush of a durable disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FlushAim {
    /// Counted from 1.
    pub nth: u64,
    /// The count begins with the first flush that stores at least this much.
    pub from_kib: u64,
}

/// QEMU needs one rule for each request that it counts.
pub(crate) const NTH_REQUEST_MAX: u64 = 10_000;

impl DiskImpairment {
    pub(crate) fn fails_once(&self) -> bool {
        self.fail_write.is_some() || self.fail_flush.is_some()
    }

    pub(crate) fn has_errors(&self) -> bool {
        self.read_errors || self.write_errors || self.fails_once() || self.bad_sector.is_some()
    }
}

/// Formats the impairment as CLI options.
impl fmt::Display for DiskImpairment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        parts.extend(self.iops.map(|iops| format!("--iops {iops}")));
        parts.extend(self.kib_per_s.map(|kib| format!("--kib-per-s {kib}")));
        let delay = self
            .flush_delay
            .map(|delay| humantime::format_duration(delay).to_string().replace(' ', ""));
        parts.extend(delay.map(|delay| format!("--flush-delay {delay}")));
        parts.extend(self.fail_write.map(|nth| format!("--fail-write {nth}")));
        parts.extend(self.fail_flush.map(|nth| format!("--fail-flush {nth}")));
        parts.extend(self.bad_sector.map(|sector| format!("(bad sector {sector})")));
        for (on, word) in
            [(self.read_errors, "--read-errors"), (self.write_errors, "--write-errors")]
        {
            parts.extend(on.then(|| word.to_owned()));
        }
        f.write_str(&parts.join(" "))
    }
}
