//! Owns which names an image can have.

use std::time::SystemTime;

use super::catalog;
use crate::base::error::{Error, ErrorKind, Result};

pub(crate) fn check_alias(alias: &str) -> Result<()> {
    let good = !alias.is_empty()
        && alias.len() <= 63
        && alias.starts_with(|c: char| c.is_ascii_alphanumeric())
        && alias.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "-._".contains(c));
    if good {
        return Ok(());
    }
    let shown: String = alias.chars().take(80).collect();
    Err(Error::new(
        ErrorKind::InvalidName,
        format!("\"{}\" is not a valid image name", shown.escape_debug()),
    )
    .hint("use up to 63 lowercase letters, digits, dots, hyphens and underscores"))
}

/// The version of an image made on this host, such as 20261123-201500. Each image has a file of its own, so no VM's
/// image is ever changed.
pub(crate) fn version_from_time(time: SystemTime) -> String {
    let time = humantime::format_rfc3339_seconds(time).to_string();
    time.replace(['-', ':', 'Z'], "").replace('T', "-")
}

/// The inverse of [`version_from_time`]. `None` for a publisher's version.
pub(super) fn time_from_version(version: &str) -> Option<SystemTime> {
    let (day, time) = version.split_once('-')?;
    let day = [day.get(..4)?, day.get(4..6)?, day.get(6..8)?].join("-");
    let time = [time.get(..2)?, time.get(2..4)?, time.get(4..6)?].join(":");
    humantime::parse_rfc3339(&format!("{day}T{time}Z")).ok()
}

/// Refuses the name of a published image, which could not be fetched any more, and names that cannot be an alias.
pub(crate) fn check_custom_name(name: &str) -> Result<()> {
    check_alias(name)?;
    if catalog::aliases().all(|alias| alias != catalog::canonical(name)) {
        return Ok(());
    }
    Err(Error::new(ErrorKind::InvalidName, format!("the name {name} belongs to a published image"))
        .hint("choose another name, such as my-debian-12"))
}

/// The aliases that can be built, with the names that Debian gives their releases.
const SUITES: [(&str, &str); 2] = [("debian-12", "bookworm"), ("debian-13", "trixie")];

/// Debian's name for the release behind an alias; `None` if the alias cannot be built.
pub(crate) fn debian_suite(alias: &str) -> Option<&'static str> {
    SUITES.iter().find(|(name, _)| *name == alias).map(|(_, suite)| *suite)
}
