//! Looks up the image names that are built into fleetbox. Nothing here downloads an image or reads the cache.
//!
//! - An *alias* such as `debian-12` comes from `catalog.json`. For each architecture, it is *pinned* to the URL and
//!   checksum of one dated image. Its *synonym* is the release's code name, such as `bookworm`.
//! - A *short name* such as `rocky-9` comes from `links.json`, and is only an abbreviation for a URL.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use serde::Deserialize;

use super::Checksum;
use crate::base::error::{Error, ErrorKind};
use crate::base::text::nearest;
use crate::model::spec::Arch;

/// The catalog is a separate file, so that updating the pins (`cargo xtask catalog`) changes no code.
const CATALOG: &str = include_str!("catalog.json");

/// How long before an image's end of life its users start to get a warning.
const NOTICE_PERIOD: Duration = Duration::from_hours(90 * 24);
/// How much of an unknown name is quoted in its error.
const QUOTED_CHARS_MAX: usize = 80;

/// The catalog's entries, by alias.
static ENTRIES: LazyLock<BTreeMap<String, Distribution>> = LazyLock::new(|| {
    serde_json::from_str(CATALOG).expect("catalog.json is part of this build and covered by a test")
});

/// The URLs by short name and architecture. Most of these publishers remove a dated image after a few months, so their
/// URLs point to the latest image. No test boots these images.
static SHORT_NAME_URLS: LazyLock<BTreeMap<&str, BTreeMap<&str, &str>>> = LazyLock::new(|| {
    serde_json::from_str(include_str!("links.json")).expect("a test reads links.json")
});

/// One release of a distribution, as stored in `catalog.json`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Distribution {
    synonym: String,
    /// The last day of free security updates, from distro-info-data.
    end_of_life: String,
    /// The publisher's dated version, such as `20261006-2623`.
    snapshot: String,
    amd64: PinnedImage,
    arm64: PinnedImage,
}

#[derive(Debug, Clone, Deserialize)]
struct PinnedImage {
    url: String,
    #[serde(flatten)]
    checksum: Checksum,
}

/// The image that an alias is pinned to on one architecture.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PublishedImage {
    pub alias: &'static str,
    /// The publisher's dated version.
    pub snapshot: &'static str,
    pub url: &'static str,
    pub checksum: &'static Checksum,
}

/// The publisher's newest image of the same release and variant as a pinned one.
pub(super) struct CurrentImage {
    pub file_name: String,
    pub image_url: String,
    pub checksums_url: String,
}

impl PublishedImage {
    /// Derives the location of the publisher's newest image from the pinned URL.
    pub(super) fn current(&self) -> CurrentImage {
        let (base, dated_name) = self
            .url
            .split_once(&format!("/{}/", self.snapshot))
            .expect("a test checks that each URL has its snapshot's directory");

        // Next to the dated directories, Ubuntu has one called `release` and Debian has one called `latest`. The file
        // names in them contain no date.
        let is_ubuntu = self.snapshot.starts_with("release-");
        let dir = if is_ubuntu { "release" } else { "latest" };
        let file_name = dated_name.replace(&format!("-{}", self.snapshot), "");
        let (algorithm, _) = self.checksum.parts();
        CurrentImage {
            image_url: format!("{base}/{dir}/{file_name}"),
            checksums_url: format!("{base}/{dir}/{}SUMS", algorithm.to_uppercase()),
            file_name,
        }
    }
}

pub(super) fn short_name_url(name: &str, arch: Arch) -> Option<&'static str> {
    SHORT_NAME_URLS.get(name)?.get(arch.as_str()).copied()
}

/// Lists all aliases, in alphabetical order.
pub(super) fn aliases() -> impl Iterator<Item = &'static str> + use<> {
    ENTRIES.keys().map(String::as_str)
}

/// Turns a synonym into its alias, such as `bookworm` into `debian-12`. Any other name is returned unchanged.
pub(super) fn canonical(name: &str) -> &str {
    match ENTRIES.iter().find(|(_, entry)| entry.synonym == name) {
        Some((alias, _)) => alias.as_str(),
        None => name,
    }
}

/// Finds the image that an alias is pinned to. A synonym must go through [`canonical`] first.
pub(super) fn find(alias: &str, arch: Arch) -> Option<PublishedImage> {
    let (alias, entry) = ENTRIES.get_key_value(alias)?;
    let pinned = match arch {
        Arch::X86_64 => &entry.amd64,
        Arch::Aarch64 => &entry.arm64,
    };
    Some(PublishedImage {
        alias,
        snapshot: &entry.snapshot,
        url: &pinned.url,
        checksum: &pinned.checksum,
    })
}

pub(super) fn end_of_life(alias: &str) -> Option<String> {
    Some(ENTRIES.get(alias)?.end_of_life.clone())
}

/// Returns a warning if the alias is near or past its end of life.
pub(super) fn age_warning(alias: &str, now: SystemTime) -> Option<String> {
    let day = end_of_life(alias)?;
    let end = humantime::parse_rfc3339(&format!("{day}T23:59:59Z")).ok()?;
    let problem = match end.duration_since(now) {
        Ok(remaining) if remaining > NOTICE_PERIOD => return None,
        Ok(_) => format!("reaches its end of life on {day}"),
        Err(_) => format!("reached its end of life on {day}, so installing packages may fail"),
    };

    // A distribution's aliases differ only in their version numbers, so the last in alphabetical order is the newest.
    let distribution = alias.split('-').next()?;
    let newest = aliases().filter(|other| other.starts_with(distribution)).last()?;
    let remedy = if newest == alias { "a newer release" } else { newest };
    Some(format!("{alias} {problem}; consider {remedy}"))
}

/// Creates the error for an unknown image name. The hint suggests a similar built-in or local name if there is one.
pub(super) fn unknown_image_error(name: &str, local_names: &[String]) -> Error {
    let quoted: String = name.chars().take(QUOTED_CHARS_MAX).collect();
    // `name` can be a short name that has no URL for the requested architecture. It is not suggested back to the user.
    let short_names: Vec<&str> =
        SHORT_NAME_URLS.keys().copied().filter(|short_name| *short_name != name).collect();

    let mut candidates = short_names.clone();
    for (alias, entry) in &*ENTRIES {
        candidates.push(alias.as_str());
        candidates.push(entry.synonym.as_str());
    }
    candidates.extend(local_names.iter().map(String::as_str));

    let hint = if let Some(similar) = nearest(&quoted, candidates.into_iter()) {
        format!("did you mean {similar}?")
    } else {
        let mut built_in: Vec<&str> = aliases().collect();
        built_in.extend(short_names);
        format!("use one of {}, a URL, or a path with a slash in it", built_in.join(", "))
    };
    Error::new(ErrorKind::UnknownImage, format!("no image named \"{}\"", quoted.escape_debug()))
        .hint(hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_entry_is_pinned_and_carries_its_snapshot() {
        assert_eq!(aliases().count(), 6);
        for alias in aliases() {
            for arch in [Arch::X86_64, Arch::Aarch64] {
                let published = find(alias, arch).unwrap();
                assert!(published.url.starts_with("https://"), "{alias}");
                assert!(!published.current().image_url.contains(published.snapshot), "{alias}");
                assert!(published.url.contains(arch.debian()), "{alias}");
                let (kind, digits) = published.checksum.parts();
                assert_eq!(
                    Checksum::parse(&format!("{kind}={digits}")).as_ref(),
                    Some(published.checksum)
                );
                assert_ne!(
                    published.url.rsplit('.').next(),
                    Some("raw"),
                    "{alias} is gigabytes on the wire"
                );
            }
        }
        assert!(find(crate::model::spec::DEFAULT_IMAGE, Arch::X86_64).is_some());
    }

    #[test]
    fn the_current_images_are_where_their_publishers_keep_them() {
        let debian = find("debian-12", Arch::X86_64).unwrap().current();
        let dir = "https://cloud.debian.org/images/cloud/bookworm/latest";
        assert_eq!(debian.image_url, format!("{dir}/debian-12-genericcloud-amd64.qcow2"));
        assert_eq!(debian.checksums_url, format!("{dir}/SHA512SUMS"));
        let ubuntu = find("ubuntu-24.04", Arch::Aarch64).unwrap().current();
        let dir = "https://cloud-images.ubuntu.com/releases/noble/release";
        assert_eq!(ubuntu.image_url, format!("{dir}/ubuntu-24.04-server-cloudimg-arm64.img"));
        assert_eq!(ubuntu.checksums_url, format!("{dir}/SHA256SUMS"));
    }

    #[test]
    fn an_image_is_announced_before_and_after_its_end_of_life() {
        let on = |day, alias| {
            age_warning(alias, humantime::parse_rfc3339(&format!("{day}T12:00:00Z")).unwrap())
        };
        assert_eq!(on("2026-05-01", "debian-11"), None);
        assert!(
            on("2026-08-31", "debian-11")
                .unwrap()
                .contains("reaches its end of life on 2026-08-31")
        );
        assert!(on("2026-09-01", "debian-11").unwrap().ends_with("may fail; consider debian-13"));
        assert!(aliases().all(|alias| on("2050-01-01", alias).is_some()));
    }

    #[test]
    fn every_link_is_for_its_architecture_and_in_the_book() {
        let book = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/src/images.md");
        let book = std::fs::read_to_string(book).unwrap();
        for (name, urls) in &*SHORT_NAME_URLS {
            assert!(
                book.contains(&format!("`{name}`")) && short_name_url(name, Arch::X86_64).is_some(),
                "{name}"
            );
            assert!(
                urls.iter().all(|(arch, url)| url.starts_with("https://") && url.contains(arch)),
                "{name}"
            );
        }
    }

    #[test]
    fn a_typing_error_gets_the_right_name_in_the_hint() {
        assert_eq!(canonical("bookworm"), "debian-12");
        let error = unknown_image_error("debain-12", &[]);
        assert_eq!(error.kind(), ErrorKind::UnknownImage);
        assert!(error.hint_text().unwrap().contains("debian-12"), "{error:?}");
        let twice = unknown_image_error("debain-12", &["debian-12".into()]);
        assert_eq!(twice.hint_text().unwrap().matches("debian-12").count(), 1, "{twice:?}");
        assert!(
            unknown_image_error("mine2", &["mine".into()]).hint_text().unwrap().contains("mine")
        );
        assert!(
            unknown_image_error("\u{1b}[2J", &[]).hint_text().unwrap().contains("ubuntu-24.04")
        );
        assert!(!unknown_image_error("\u{1b}[2J", &[]).report().contains('\u{1b}'));
    }
}
