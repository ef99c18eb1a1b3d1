//! Downloads the publisher's current image when the image that an alias is pinned to no longer exists.
//!
//! The catalog *pins* each alias to a dated image and its checksum, but publishers remove dated images after a few
//! months. The catalog has no checksum for the current image, so that image is verified against the publisher's
//! checksum file. It is cached under the pin's version plus a suffix, and replaces the pin until a newer catalog pins
//! another version.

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

/// Appended to a pin's version to form the version of its replacement.
pub(super) const SUFFIX: &str = "-replacement";
const CHECKSUM_FILE_BYTES_MAX: u64 = 1 << 20;
const BYTE_ORDER_MARK: char = '\u{feff}';

/// The replacement for this pin, if it has been fetched.
pub(super) fn cached(paths: &Paths, pin: &PublishedImage, arch: Arch) -> Option<CachedImage> {
    CacheSlot::new(paths, pin.alias, &version(pin), arch).cached(arch)
}

/// The replacement's version. `pin.snapshot` is the pin's dated version string, not a VM snapshot.
fn version(pin: &PublishedImage) -> String {
    format!("{}{SUFFIX}", pin.snapshot)
}

/// Fetches the current image if `error` means that an alias's pinned image is gone. Any other error is returned.
pub(super) async fn fetch_if_pin_is_gone(
    paths: &Paths,
    settings: &Settings,
    reference: &str,
    arch: Arch,
    error: Error,
    progress: &ProgressSink,
) -> Result<CachedImage> {
    let Some(pin) = catalog::find(catalog::canonical(reference.trim()), arch) else {
        return Err(error);
    };
    if !transfer::is_not_published(&error) {
        return Err(error);
    }

    let alias = pin.alias;
    let place = if settings.mirror.is_some() { " on the mirror" } else { "" };
    let problem =
        format!("the pinned image {} of {alias} is no longer published{place}", pin.snapshot);
    if settings.pinned_only {
        let remedy = format!("unset {} to use the publisher's current image", env::PINNED_ONLY);
        return Err(error.within(problem).hint(alternatives_hint(alias, arch, &remedy)));
    }

    // Only `image pull --refresh` gets here with a cached replacement. Other requests use the replacement at once,
    // without trying to download the pinned image.
    if let Some(image) = cached(paths, &pin, arch) {
        progress.note(format!(
            "{problem}: keeping its replacement; to get a newer one, first run `fleetbox image rm {alias}`"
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
        let remedy = "update fleetbox; or set FLEETBOX_MIRROR to a site that serves the pinned image, \
            or the current one over https";
        e.within(format!("{problem}, and the current one cannot be verified"))
            .hint(alternatives_hint(alias, arch, remedy))
    })?;

    let note = format!(
        "{problem}: fetching the current image instead, from {url} ({}=1 forbids this)",
        env::PINNED_ONLY
    );
    let remote = RemoteImage {
        record: ImageRecord::new(DiskOrigin::Fetched, alias, &version(&pin), arch),
        url,
        checksum: Some(checksum),
        slot: CacheSlot::new(paths, alias, &version(&pin), arch),
        // This is a first download, not a newer version of a cached disk, so it needs no second slot.
        newer: None,
        note: Some(note),
    };
    download::fetch(remote, settings, progress).await
}

/// An image that is listed in a publisher's checksum file, such as `SHA512SUMS`.
struct ListedImage {
    checksums_url: String,
    /// The image's name in that file.
    file_name: String,
    /// The kind of checksum that the file contains, such as `sha512`.
    algorithm: &'static str,
}

impl ListedImage {
    /// Downloads the checksum file and looks the image up in it.
    fn checksum(&self, cancel: &Cancel) -> Result<Checksum> {
        let url = &self.checksums_url;
        let invalid = |problem: &str| Error::new(ErrorKind::Download, format!("{url} {problem}"));

        let text = self.download_checksum_file(cancel)?;
        let text = text.trim_start_matches(BYTE_ORDER_MARK);
        if text.trim_start().starts_with('<') {
            return Err(invalid("is an HTML page, not a checksum file"));
        }
        self.find_checksum(text)
            .ok_or_else(|| invalid(&format!("has no valid checksum for {}", self.file_name)))
    }

    fn find_checksum(&self, checksum_file: &str) -> Option<Checksum> {
        for line in checksum_file.lines() {
            // sha256sum writes the digits, a space, and then a space or an asterisk before the name.
            if let Some((digits, name)) = line.split_once(' ')
                && name.trim().trim_start_matches('*') == self.file_name
            {
                return Checksum::parse(&format!("{}={digits}", self.algorithm));
            }
        }
        None
    }

    fn download_checksum_file(&self, cancel: &Cancel) -> Result<String> {
        let dir =
            tempfile::tempdir().map_err(|e| Error::io("write to", &std::env::temp_dir(), e))?;
        let transfer = Transfer {
            url: &self.checksums_url,
            // Over plain HTTP, anyone on the network path could pretend that the pinned image is gone, and then serve
            // their own image with a matching checksum.
            allowed_urls: AllowedUrls::Trusted,
            checksum: None,
            missing_file_hint: "",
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
