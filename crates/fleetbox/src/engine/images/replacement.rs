//! Replaces a pinned image that its publisher has removed with the publisher's current one.
//!
//! The catalog has no checksum for that image, so it is verified against the publisher's checksum file. It is then cached
//! under the pin's version plus a suffix, and stands in for the pin until a new catalog has another.

use super::cache::{CacheSlot, DiskOrigin, ImageRecord};
use super::catalog::{self, PublishedImage};
use super::download::{self, RemoteImage, alternatives_hint, mirrored, with_retries};
use super::request::AllowedUrls;
use super::transfer::{self, Transfer};
use super::{Checksum, Settings};
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;
use crate::base::work::{self, Cancel};
use crate::disk::image::CachedImage;
use crate::model::spec::Arch;
use crate::store::paths::Paths;

pub(super) const SUFFIX: &str = "-replacement";
const CHECKSUM_FILE_BYTES_MAX: u64 = 1 << 20;

/// The replacement for this pin, if it has been fetched.
pub(super) fn cached(paths: &Paths, pin: &PublishedImage, arch: Arch) -> Option<CachedImage> {
    CacheSlot::new(paths, pin.alias, &version(pin), arch).cached(arch)
}

fn version(pin: &PublishedImage) -> String {
    format!("{}{SUFFIX}", pin.snapshot)
}

/// Fetches the current image if `error` says that the pin of an alias is gone. Otherwise this returns the error.
pub(super) async fn fetch_if_pin_is_gone(
    paths: &Paths,
    settings: &Settings,
    reference: &str,
    arch: Arch,
    error: Error,
    progress: &ProgressSink,
) -> Result<CachedImage> {
    let pin = catalog::find(catalog::canonical(reference.trim()), arch);
    let Some(pin) = pin.filter(|_| transfer::is_not_published(&error)) else { return Err(error) };
    let alias = pin.alias;
    let place = if settings.mirror.is_some() { " on the mirror" } else { "" };
    let gone =
        format!("the pinned image {} of {alias} is no longer published{place}", pin.snapshot);
    if settings.pinned_only {
        let setting = format!("unset {} to use the publisher's current image", env::PINNED_ONLY);
        return Err(error.within(gone).hint(alternatives_hint(alias, arch, &setting)));
    }

    // Only a refresh gets here with a replacement in the cache.
    if let Some(image) = cached(paths, &pin, arch) {
        progress.note(format!(
            "{gone}: keeping its replacement; to get a newer one, first run `fleetbox image rm {alias}`"
        ));
        return Ok(image);
    }

    let current = pin.current();
    let url = mirrored(&current.image_url, settings.mirror.as_deref())?;
    let checksums_url = mirrored(&current.checksums_url, settings.mirror.as_deref())?;
    let (algorithm, _) = pin.checksum.parts();
    let listed = ListedImage { checksums_url, file_name: current.file_name, algorithm };
    let checksum = work::run("fetch a checksum file", move |cancel| listed.checksum(cancel)).await;
    let checksum = checksum.map_err(|e| {
        let setting = "update fleetbox; or set FLEETBOX_MIRROR to a site that serves the pinned image, \
            or the current one over https";
        e.within(format!("{gone}, and the current one cannot be verified"))
            .hint(alternatives_hint(alias, arch, setting))
    })?;
    let note = format!(
        "{gone}: fetching the current image instead, from {url} ({}=1 forbids this)",
        env::PINNED_ONLY
    );
    let remote = RemoteImage {
        record: ImageRecord::new(DiskOrigin::Fetched, alias, &version(&pin), arch),
        url,
        checksum: Some(checksum),
        slot: CacheSlot::new(paths, alias, &version(&pin), arch),
        newer: None,
        note: Some(note),
    };
    download::fetch(remote, settings, progress).await
}

/// An image, and the file that lists its checksum.
struct ListedImage {
    checksums_url: String,
    file_name: String,
    /// The kind of checksum that the file contains, such as `sha512`.
    algorithm: &'static str,
}

impl ListedImage {
    fn checksum(&self, cancel: &Cancel) -> Result<Checksum> {
        let url = &self.checksums_url;
        let failed = |why: &str| Error::new(ErrorKind::Download, format!("{url} {why}"));
        let text = self.download(cancel)?;
        let text = text.trim_start_matches('\u{feff}');
        if text.trim_start().starts_with('<') {
            return Err(failed("is an HTML page, not a checksum file"));
        }
        // sha256sum writes the digits, a space, and then a space or an asterisk before the name.
        let mut lines = text.lines().filter_map(|line| line.split_once(' '));
        let line = lines.find(|(_, name)| name.trim().trim_start_matches('*') == self.file_name);
        line.and_then(|(digits, _)| Checksum::parse(&format!("{}={digits}", self.algorithm)))
            .ok_or_else(|| failed(&format!("has no valid checksum for {}", self.file_name)))
    }

    fn download(&self, cancel: &Cancel) -> Result<String> {
        let dir =
            tempfile::tempdir().map_err(|e| Error::io("write to", &std::env::temp_dir(), e))?;
        let transfer = Transfer {
            url: &self.checksums_url,
            // Anybody on the way could otherwise hide the pinned image, and serve an image and a checksum of their own.
            allowed_urls: AllowedUrls::Trusted,
            checksum: None,
            if_aged: "",
            part: dir.path().join("checksums"),
            part_record: dir.path().join("checksums.json"),
            bytes_max: CHECKSUM_FILE_BYTES_MAX,
            cancel,
            progress: &|_, _| (),
            check_head: &|_| Ok(()),
        };
        with_retries(&transfer, cancel)?;
        let bytes =
            std::fs::read(&transfer.part).map_err(|e| Error::io("read", &transfer.part, e))?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}
