//! Defines the settings that make a network link or a disk slow or unreliable, and formats them as CLI options.
//!
//! The settings are neither validated nor applied here.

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
                parts.push(format!("--{name} {}", format_duration(duration)));
            }
        }
        for (name, fraction) in [
            ("loss", self.loss),
            ("duplicate", self.duplicate),
            ("reorder", self.reorder),
            ("corrupt", self.corrupt),
        ] {
            if fraction > 0.0 {
                parts.push(format!("--{name} {}", format_fraction(fraction)));
            }
        }
        if let Some(kbit_per_s) = self.bandwidth_kbit_per_s {
            parts.push(format!("--bandwidth {}", format_bandwidth(kbit_per_s)));
        }
        if let Some(mtu) = self.mtu {
            parts.push(format!("--mtu {mtu}"));
        }
        if let Some(direction) = self.direction {
            parts.push(format!("--direction {}", direction.as_str()));
        }
        f.write_str(&parts.join(" "))
    }
}

/// Formats a duration without spaces, so that it is a single argument on a command line.
fn format_duration(duration: Duration) -> String {
    humantime::format_duration(duration).to_string().replace(' ', "")
}

/// Formats a fraction as a percentage, unless parsing that percentage would give a different value. The text serves as
/// CLI options, which must reproduce the same fault.
fn format_fraction(fraction: f64) -> String {
    // Multiplying by 100 can expose floating-point noise (0.07 becomes 7.000000000000001), so round to six decimals.
    let percent = (fraction * 1e8).round() / 1e6;
    #[expect(clippy::float_cmp, reason = "the parsed value must be exactly the same")]
    let is_exact = percent / 100.0 == fraction;
    if is_exact { format!("{percent}%") } else { fraction.to_string() }
}

/// Formats a bandwidth in the largest unit that gives a whole number.
fn format_bandwidth(kbit_per_s: u64) -> String {
    if kbit_per_s.is_multiple_of(1_000_000) {
        format!("{}gbit", kbit_per_s / 1_000_000)
    } else if kbit_per_s.is_multiple_of(1000) {
        format!("{}mbit", kbit_per_s / 1000)
    } else {
        format!("{kbit_per_s}kbit")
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
    /// The delay added to each flush of a durable disk, one that loses unflushed writes in a power cut.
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

/// Selects the flush of a durable disk that is stalled, so that the power can be cut while it is in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FlushSelector {
    /// The number of the flush, counted from 1.
    pub nth: u64,
    /// Counting begins with the first flush that stores at least this many KiB. This aims at a large flush, such as a
    /// checkpoint, among small commits.
    pub from_kib: u64,
}

/// The maximum for `fail_write` and `fail_flush`. There is a limit because QEMU needs one rule for each request that it
/// counts.
pub(crate) const NTH_REQUEST_MAX: u64 = 10_000;

impl DiskImpairment {
    /// Whether a single, numbered write or flush is set to fail.
    pub(crate) fn fails_once(&self) -> bool {
        self.fail_write.is_some() || self.fail_flush.is_some()
    }

    /// Whether any request is set to fail, rather than just being slow.
    pub(crate) fn has_errors(&self) -> bool {
        self.read_errors || self.write_errors || self.fails_once() || self.bad_sector.is_some()
    }
}

/// Formats the impairment as CLI options.
impl fmt::Display for DiskImpairment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        if let Some(iops) = self.iops {
            parts.push(format!("--iops {iops}"));
        }
        if let Some(kib_per_s) = self.kib_per_s {
            parts.push(format!("--kib-per-s {kib_per_s}"));
        }
        if let Some(delay) = self.flush_delay {
            parts.push(format!("--flush-delay {}", format_duration(delay)));
        }
        if let Some(nth) = self.fail_write {
            parts.push(format!("--fail-write {nth}"));
        }
        if let Some(nth) = self.fail_flush {
            parts.push(format!("--fail-flush {nth}"));
        }
        if let Some(sector) = self.bad_sector {
            // No option sets this, because it comes from `Vm::damage`, so it is shown as a remark.
            parts.push(format!("(bad sector {sector})"));
        }
        if self.read_errors {
            parts.push("--read-errors".to_owned());
        }
        if self.write_errors {
            parts.push("--write-errors".to_owned());
        }
        f.write_str(&parts.join(" "))
    }
}
