//! Defines the names and version strings of images that are imported, built or derived on this host.
//!
//! An *alias* is a name for an image, such as `debian-12`. The built-in *catalog* maps some aliases to published
//! images. A *custom* name is an alias that is not in the catalog.

use std::time::SystemTime;

use super::catalog;
use crate::base::error::{Error, ErrorKind, Result};

const NAME_BYTES_MAX: usize = 63;
/// How much of an invalid name is quoted in its error.
const QUOTED_CHARS_MAX: usize = 80;

/// The aliases that `fleetbox image build` can build, with Debian's names for these releases.
const SUITES: [(&str, &str); 2] = [("debian-12", "bookworm"), ("debian-13", "trixie")];

/// Checks the syntax of an image name, which becomes part of a file name in the cache.
pub(crate) fn check_alias(alias: &str) -> Result<()> {
    let is_valid = !alias.is_empty()
        && alias.len() <= NAME_BYTES_MAX
        && alias.starts_with(|c: char| c.is_ascii_alphanumeric())
        && alias.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "-._".contains(c));
    if is_valid {
        return Ok(());
    }
    let quoted: String = alias.chars().take(QUOTED_CHARS_MAX).collect();
    Err(Error::new(
        ErrorKind::InvalidName,
        format!("\"{}\" is not a valid image name", quoted.escape_debug()),
    )
    .hint("use up to 63 lowercase letters, digits, dots, hyphens and underscores"))
}

/// Like [`check_alias`], but also rejects the catalog's names. A local image takes precedence over a published one,
/// so the published image could no longer be fetched.
pub(crate) fn check_custom_name(name: &str) -> Result<()> {
    check_alias(name)?;
    let is_published = catalog::aliases().any(|alias| alias == catalog::canonical(name));
    if !is_published {
        return Ok(());
    }
    Err(Error::new(ErrorKind::InvalidName, format!("the name {name} belongs to a published image"))
        .hint("choose another name, such as my-debian-12"))
}

/// Formats a time in UTC as the version of a local image, such as `20261123-201500`. Each version gets its own file,
/// so a new one never changes the image that a VM is using.
pub(crate) fn version_from_time(time: SystemTime) -> String {
    let rfc3339 = humantime::format_rfc3339_seconds(time).to_string();
    rfc3339.replace(['-', ':', 'Z'], "").replace('T', "-")
}

/// The inverse of [`version_from_time`]. Returns `None` for other formats, such as a publisher's version.
pub(super) fn time_from_version(version: &str) -> Option<SystemTime> {
    let (date, time) = version.split_once('-')?;
    let date = [date.get(..4)?, date.get(4..6)?, date.get(6..8)?].join("-");
    let time = [time.get(..2)?, time.get(2..4)?, time.get(4..6)?].join(":");
    humantime::parse_rfc3339(&format!("{date}T{time}Z")).ok()
}

/// Debian's name for the release behind an alias, or `None` if the alias cannot be built.
pub(crate) fn debian_suite(alias: &str) -> Option<&'static str> {
    SUITES.iter().find(|(name, _)| *name == alias).map(|(_, suite)| *suite)
}
