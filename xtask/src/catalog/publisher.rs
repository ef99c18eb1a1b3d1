//! Owns the structure of the publishers' sites: how dated snapshots are named and listed, and where their checksums
//! are. It must not change the catalog.

use super::site::Site;
use super::{Checksum, Pinned};
use crate::failure::{Failure, Outcome};

/// A publisher, which decides how snapshots are named.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Publisher {
    /// Its snapshots are named like `20260601-2496`, and have only SHA512SUMS.
    Debian,
    /// Its snapshots are named like `release-20260515` or `release-20260515.1`, and have SHA256SUMS.
    Ubuntu,
}

/// The parts of a snapshot's name. A later snapshot is greater.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Snapshot {
    publisher: Publisher,
    date: u32,
    serial: u32,
    name: String,
}

/// A published snapshot with a file for each requested architecture.
#[derive(Debug)]
pub(super) struct Release {
    pub snapshot: String,
    pub files: Vec<Pinned>,
}

/// The newest snapshot after `current` that has all files. `urls` are the files of `current`.
pub(super) fn find_newer(site: &Site, current: &str, urls: [&str; 2]) -> Outcome<Option<Release>> {
    let current = Snapshot::parse(current).ok_or_else(|| {
        Failure::new(format!("cannot understand the snapshot \"{current}\""))
            .hint("Debian's are like 20260601-2496, Ubuntu's like release-20260515")
    })?;
    let Some((base, _)) = urls[0].split_once(&format!("/{}/", current.name)) else {
        return Err(Failure::new(format!("cannot find {} in {}", current.name, urls[0]))
            .hint("an entry's URLs lead into the directory of its snapshot"));
    };
    let listed = site.text(&format!("{base}/"))?.ok_or_else(|| {
        Failure::new(format!("there is no page {base}/"))
            .hint("see whether the release was moved to an archive")
    })?;
    let mut later: Vec<Snapshot> = links(&listed)
        .filter_map(Snapshot::parse)
        .filter(|s| s.publisher == current.publisher && *s > current)
        .collect();
    later.sort();
    for snapshot in later.into_iter().rev() {
        if let Some(files) = files(site, base, &current, &snapshot, urls)? {
            return Ok(Some(Release { snapshot: snapshot.name, files }));
        }
    }
    Ok(None)
}

/// The files of `snapshot`; `None` if it is incomplete, for example because it is still being published.
fn files(
    site: &Site,
    base: &str,
    current: &Snapshot,
    snapshot: &Snapshot,
    urls: [&str; 2],
) -> Outcome<Option<Vec<Pinned>>> {
    let publisher = snapshot.publisher;
    let Some(sums) = site.text(&format!("{base}/{}/{}", snapshot.name, publisher.sums()))? else {
        return Ok(None);
    };
    let file = |url: &str| {
        let url = url.replace(&current.name, &snapshot.name);
        let sum = published_sum(&sums, url.rsplit('/').next()?, publisher.sum_digits())?;
        let checksum = match publisher {
            Publisher::Debian => Checksum::Sha512(sum),
            Publisher::Ubuntu => Checksum::Sha256(sum),
        };
        Some(Pinned { url, checksum })
    };
    Ok(urls.into_iter().map(file).collect())
}

/// The names of the subdirectories to which an index page links.
fn links(html: &str) -> impl Iterator<Item = &str> {
    html.split("href=\"").skip(1).filter_map(|rest| rest.split('"').next()?.strip_suffix('/'))
}

/// The checksum of a file in the output format of sha256sum.
fn published_sum(sums: &str, name: &str, digits: usize) -> Option<String> {
    let (sum, _) = sums
        .lines()
        .filter_map(|line| line.split_once(char::is_whitespace))
        .find(|(_, listed)| listed.trim().trim_start_matches('*') == name)?;
    let fits = sum.len() == digits && sum.bytes().all(|b| b.is_ascii_hexdigit());
    fits.then(|| sum.to_ascii_lowercase())
}

impl Publisher {
    fn sums(self) -> &'static str {
        match self {
            Self::Debian => "SHA512SUMS",
            Self::Ubuntu => "SHA256SUMS",
        }
    }

    fn sum_digits(self) -> usize {
        match self {
            Self::Debian => 128,
            Self::Ubuntu => 64,
        }
    }
}

impl Snapshot {
    fn parse(name: &str) -> Option<Self> {
        let (publisher, date, serial) = if let Some(rest) = name.strip_prefix("release-") {
            let (date, serial) = rest.split_once('.').unwrap_or((rest, "0"));
            (Publisher::Ubuntu, date, serial)
        } else {
            let (date, serial) = name.split_once('-')?;
            (Publisher::Debian, date, serial)
        };
        let number = |digits: &str| {
            digits.bytes().all(|b| b.is_ascii_digit()).then(|| digits.parse().ok()).flatten()
        };
        let (8, Some(date), Some(serial)) = (date.len(), number(date), number(serial)) else {
            return None;
        };
        Some(Self { publisher, date, serial, name: name.to_owned() })
    }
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
        let mut found: Vec<Snapshot> = links(html).filter_map(Snapshot::parse).collect();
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
            assert_eq!(published_sum(&sums, name, 64), Some(sum.to_lowercase()));
        }
        for name in ["c.raw", "img", "d.raw"] {
            assert_eq!(published_sum(&sums, name, 64), None, "{name}");
        }
    }
}
