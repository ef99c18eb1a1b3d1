//! Finds the newest complete snapshot of a distribution on Debian's or Ubuntu's image site.
//!
//! Both sites have an index page that links to one directory for each snapshot. Such a directory contains the images
//! and a list of their checksums. The sites differ in how they name snapshots and in their checksum algorithm.

use super::site::Site;
use super::{Checksum, Entry, Pinned};
use crate::failure::{Failure, Outcome};

/// The length of a date such as `20260601`.
const DATE_DIGITS: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Publisher {
    /// Its snapshots are named like `20260601-2496`.
    Debian,
    /// Its snapshots are named like `release-20260515` or `release-20260515.1`.
    Ubuntu,
}

/// A snapshot's parsed name. The order of the fields makes a later snapshot compare as greater.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Snapshot {
    publisher: Publisher,
    date: u32,
    serial: u32,
    name: String,
}

/// A snapshot that has an image for both architectures.
#[derive(Debug)]
pub(super) struct PublishedSnapshot {
    pub name: String,
    pub amd64: Pinned,
    pub arm64: Pinned,
}

/// Returns the newest complete snapshot that is later than the entry's, if there is one.
pub(super) fn find_newer(site: &Site, entry: &Entry) -> Outcome<Option<PublishedSnapshot>> {
    let Some(current) = Snapshot::parse(&entry.snapshot) else {
        return Err(Failure::new(format!("cannot understand the snapshot \"{}\"", entry.snapshot))
            .hint("Debian's are like 20260601-2496, Ubuntu's like release-20260515"));
    };
    let Some((base_url, _)) = entry.amd64.url.split_once(&format!("/{}/", current.name)) else {
        return Err(Failure::new(format!("cannot find {} in {}", current.name, entry.amd64.url))
            .hint("an entry's URLs lead into the directory of its snapshot"));
    };
    let Some(index_page) = site.fetch_text(&format!("{base_url}/"))? else {
        return Err(Failure::new(format!("there is no page {base_url}/"))
            .hint("see whether the release was moved to an archive"));
    };

    let mut candidates: Vec<Snapshot> = linked_directories(&index_page)
        .filter_map(Snapshot::parse)
        .filter(|snapshot| snapshot.publisher == current.publisher && *snapshot > current)
        .collect();
    candidates.sort();

    // The newest snapshot may be incomplete, for example while it is being uploaded. Then the one before it is tried.
    for candidate in candidates.into_iter().rev() {
        let list_url =
            format!("{base_url}/{}/{}", candidate.name, candidate.publisher.checksum_file());
        let Some(checksums) = site.fetch_text(&list_url)? else { continue };

        // The snapshot's name is part of the directory, and for Debian also of the file name.
        let pin = |old: &Pinned| {
            candidate.publisher.pin(old.url.replace(&current.name, &candidate.name), &checksums)
        };
        if let Some(amd64) = pin(&entry.amd64)
            && let Some(arm64) = pin(&entry.arm64)
        {
            return Ok(Some(PublishedSnapshot { name: candidate.name, amd64, arm64 }));
        }
    }
    Ok(None)
}

/// Returns the names of the directories to which an index page links.
fn linked_directories(html: &str) -> impl Iterator<Item = &str> {
    let targets = html.split("href=\"").skip(1).filter_map(|rest| rest.split('"').next());
    targets.filter_map(|target| target.strip_suffix('/'))
}

/// Looks up a file in the output of `sha256sum` or `sha512sum`. A checksum without the right number of digits is
/// ignored.
fn find_checksum(list: &str, file_name: &str, digits: usize) -> Option<String> {
    for line in list.lines() {
        let Some((checksum, listed_name)) = line.split_once(char::is_whitespace) else { continue };
        // An asterisk before the name means that the file was read in binary mode.
        if listed_name.trim().trim_start_matches('*') == file_name {
            let is_valid =
                checksum.len() == digits && checksum.bytes().all(|b| b.is_ascii_hexdigit());
            return is_valid.then(|| checksum.to_ascii_lowercase());
        }
    }
    None
}

impl Publisher {
    /// Debian only publishes SHA-512 checksums.
    fn checksum_file(self) -> &'static str {
        match self {
            Self::Debian => "SHA512SUMS",
            Self::Ubuntu => "SHA256SUMS",
        }
    }

    /// Pairs the URL with its checksum. Returns `None` if the list of `checksums` lacks the file.
    fn pin(self, url: String, checksums: &str) -> Option<Pinned> {
        let file_name = url.rsplit('/').next()?;
        let checksum = match self {
            Self::Debian => Checksum::Sha512(find_checksum(checksums, file_name, 128)?),
            Self::Ubuntu => Checksum::Sha256(find_checksum(checksums, file_name, 64)?),
        };
        Some(Pinned { url, checksum })
    }
}

impl Snapshot {
    /// Returns `None` for a directory that is not a snapshot, such as `daily` or `latest`.
    fn parse(name: &str) -> Option<Self> {
        if let Some(rest) = name.strip_prefix("release-") {
            let (date, serial) = rest.split_once('.').unwrap_or((rest, "0"));
            return Self::from_parts(Publisher::Ubuntu, date, serial, name);
        }
        let (date, serial) = name.split_once('-')?;
        Self::from_parts(Publisher::Debian, date, serial, name)
    }

    fn from_parts(publisher: Publisher, date: &str, serial: &str, name: &str) -> Option<Self> {
        if date.len() != DATE_DIGITS {
            return None;
        }
        let date = parse_digits(date)?;
        let serial = parse_digits(serial)?;
        Some(Self { publisher, date, serial, name: name.to_owned() })
    }
}

/// Unlike `str::parse` alone, this refuses a leading plus sign.
fn parse_digits(text: &str) -> Option<u32> {
    if text.bytes().all(|b| b.is_ascii_digit()) { text.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_are_told_from_other_links_and_sorted_by_age() {
        for other in ["..", "daily", "20260601", "2026060-1", "20260601-x", "release", "release-1"]
        {
            assert!(Snapshot::parse(other).is_none(), "{other}");
        }
        let html = r#"<a href="../">..</a> <a href="release-20260601/">a</a>
            <a href="release-20260515.1/">b</a> <a href="release-20260515.10/">c</a>
            <a href="release-20260515.2/">d</a> <a href="release-20260702.txt">e</a>"#;
        let mut found: Vec<Snapshot> =
            linked_directories(html).filter_map(Snapshot::parse).collect();
        found.sort();
        let names: Vec<&str> =
            found.iter().map(|s| s.name.trim_start_matches("release-")).collect();
        assert_eq!(names, ["20260515.1", "20260515.2", "20260515.10", "20260601"]);
    }

    #[test]
    fn sums_are_read_in_both_forms_and_only_whole() {
        let sum = "A0".repeat(32);
        let sums = format!("{sum} *a.img\n{sum}  b.raw\nabc  c.raw\n");
        for name in ["a.img", "b.raw"] {
            assert_eq!(find_checksum(&sums, name, 64), Some(sum.to_lowercase()));
        }
        for name in ["c.raw", "img", "d.raw"] {
            assert_eq!(find_checksum(&sums, name, 64), None, "{name}");
        }
    }
}
