//! Download, import, build and remove images on the default [`Host`](crate::Host).
//!
//! To customize an image with your own packages and files, use [`ImageRecipe`](crate::ImageRecipe).
//!
//! ```no_run
//! # async fn example() -> fleetbox::Result<()> {
//! use fleetbox::{Arch, Vm, images};
//!
//! let image = images::pull("debian-12", Arch::host(), |_| {}).await?;
//! let vm = Vm::builder("web").image(image.reference).start().await?;
//! # Ok(())
//! # }
//! ```

// `FLEETBOX_HOST` can name several hosts, each with its own cache, which its `Engine` manages. The functions that add
// an image therefore pass a closure to `HostPool::make_image`, which runs it on every host. Its first argument is the
// name whose content may change, if any, so that a host that misses the update can be marked as outdated. Remote hosts
// are untrusted, so `checked_image` rejects an answer whose reference the caller would later open as a local path.

use std::path::Path;

#[cfg(doc)]
use crate::ErrorKind;
use crate::base::error::Result;
use crate::base::progress::{Progress, ProgressSink};
use crate::engine::{Engine, HostPool};
use crate::model::caller::FromCaller;
pub use crate::model::image::{BuildOptions, ImageInfo, ImageState};
use crate::model::spec::Arch;

/// The former path of [`ImageRecipe`](crate::ImageRecipe).
#[deprecated(note = "use `fleetbox::ImageRecipe`")]
pub type Image = crate::api::derive::ImageRecipe;

/// Lists the available images: everything in the cache, plus the published images for the host architecture. The list
/// is sorted by reference. Within each reference, cached images come first, newest to oldest.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// for image in fleetbox::images::list().await? {
///     println!("{} {:?} {} bytes on disk", image.reference, image.state, image.disk_bytes);
/// }
/// # Ok(())
/// # }
/// ```
pub async fn list() -> Result<Vec<ImageInfo>> {
    HostPool::from_env()?.images().await
}

/// Fetches an image unless it is already cached. `reference` is an alias, a URL (with an optional `#sha256=…` or
/// `#sha512=…`) or a path. Dropping the future cancels the download, and the next call resumes it.
///
/// # Errors
/// [`ErrorKind::UnknownImage`], [`ErrorKind::Download`], [`ErrorKind::Offline`],
/// [`ErrorKind::ChecksumMismatch`], [`ErrorKind::NoSpace`], [`ErrorKind::ImageUnreadable`].
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// let image = fleetbox::images::pull("debian-12", fleetbox::Arch::host(), |_| {}).await?;
/// println!("{}", image.reference);
/// # Ok(())
/// # }
/// ```
pub async fn pull(
    reference: &str,
    arch: Arch,
    progress: impl Fn(Progress) + Send + Sync + 'static,
) -> Result<ImageInfo> {
    let hosts = HostPool::from_env()?.with_progress(ProgressSink::new(progress));
    hosts.make_image(None, |engine| pull_on(engine, reference, arch, false)).await
}

/// Pulls an image on one host. If `reference` is a local file and the host is remote, the file is uploaded first. With
/// `refresh`, the server is asked for a newer version of a cached image.
async fn pull_on(engine: Engine, reference: &str, arch: Arch, refresh: bool) -> Result<ImageInfo> {
    let source = engine.send_image(FromCaller::argument(reference), arch).await?;
    let image = engine.pull(source.for_request(), arch, refresh).await?;
    engine.checked_image(image, reference)
}

/// Like [`pull`], but checks the server for a newer version of a cached image and downloads it. This applies to URLs
/// without a checksum, whose content can change, such as a `latest` URL. Existing VMs keep using the old image.
///
/// # Errors
/// Same as [`pull`].
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// let url = "https://example.org/images/latest.raw.xz";
/// fleetbox::images::refresh(url, fleetbox::Arch::host(), |_| {}).await?;
/// # Ok(())
/// # }
/// ```
pub async fn refresh(
    reference: &str,
    arch: Arch,
    progress: impl Fn(Progress) + Send + Sync + 'static,
) -> Result<ImageInfo> {
    let hosts = HostPool::from_env()?.with_progress(ProgressSink::new(progress));
    hosts.make_image(Some(reference), |engine| pull_on(engine, reference, arch, true)).await
}

/// Removes all cached images that match `reference`, and returns the number of bytes freed. A
/// [derived](crate::ImageRecipe) image can be removed at any time, because VMs and images created from it keep the
/// files they need.
///
/// # Errors
/// - [`ErrorKind::NotFound`] if the image is not cached.
/// - [`ErrorKind::UnknownImage`] if a `derived:` reference matches no image.
/// - [`ErrorKind::Conflict`] if a VM, snapshot or derived image depends on the image or has an unreadable record,
///   unless `force` is set. With `force`, dependent VMs and snapshots can never start again, and dependent derived
///   images are removed too.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// let freed_bytes = fleetbox::images::remove("debian-12", false).await?;
/// println!("{freed_bytes} bytes freed");
/// # Ok(())
/// # }
/// ```
pub async fn remove(reference: &str, force: bool) -> Result<u64> {
    HostPool::from_env()?.remove_image(reference, force).await
}

/// Copies the raw or qcow2 disk at `path` into the cache as `alias`. The alias then refers to this image, even if a
/// published image has the same name. The original file is not modified.
///
/// # Errors
/// - [`ErrorKind::InvalidPath`] or [`ErrorKind::ImageUnreadable`] if the file cannot be read as a disk image.
/// - [`ErrorKind::NoSpace`] if there is not enough disk space.
/// - [`ErrorKind::InvalidName`] if `alias` could be mistaken for a path.
/// - [`ErrorKind::Conflict`] if a derived image already uses the name.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// let path = std::path::Path::new("golden.qcow2");
/// fleetbox::images::import(path, "golden", fleetbox::Arch::host(), |_| {}).await?;
/// # Ok(())
/// # }
/// ```
pub async fn import(
    path: &Path,
    alias: &str,
    arch: Arch,
    progress: impl Fn(Progress) + Send + Sync + 'static,
) -> Result<ImageInfo> {
    let hosts = HostPool::from_env()?.with_progress(ProgressSink::new(progress));
    hosts.make_image(Some(alias), |engine| import_on(engine, path, alias, arch)).await
}

/// Imports a disk on one host. If the host is remote, the file is uploaded first.
async fn import_on(engine: Engine, path: &Path, alias: &str, arch: Arch) -> Result<ImageInfo> {
    let upload = engine.send_file(FromCaller::argument(path)).await?;
    let is_uploaded = upload.is_some();
    let with_backing = false;
    match engine.import(path.to_owned(), upload, alias.to_owned(), arch, with_backing).await {
        Ok(image) => engine.checked_image(image, alias),
        // A remote host only knows the file by its digest, so its error does not name the user's path.
        Err(error) if is_uploaded => Err(error.within(format!("cannot import {}", path.display()))),
        Err(error) => Err(error),
    }
}

/// Like [`import`], but flattens a qcow2 disk and its backing files into one image. The backing files must be in the
/// same directory as `path`.
///
/// Only use this with files that you trust: their author controls which files in that directory the guest can read.
///
/// # Errors
/// [`ErrorKind::ImageUnreadable`] if a backing file is in another directory, or any error from [`import`].
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// let path = std::path::Path::new("top.qcow2");
/// fleetbox::images::import_with_backing(path, "golden", fleetbox::Arch::host(), |_| {}).await?;
/// # Ok(())
/// # }
/// ```
pub async fn import_with_backing(
    path: &Path,
    alias: &str,
    arch: Arch,
    progress: impl Fn(Progress) + Send + Sync + 'static,
) -> Result<ImageInfo> {
    let hosts = HostPool::from_env()?.with_progress(ProgressSink::new(progress));
    // An upload would carry only `path`, and not the backing files beside it.
    let engine = hosts.require_local("import a disk with its backing files")?;
    let with_backing = true;
    engine.import(path.to_owned(), None, alias.to_owned(), arch, with_backing).await
}

/// Builds `alias` (debian-12 or debian-13) with mmdebstrap from the host's Debian package sources, in about a minute.
///
/// This requires root or a user with subordinate IDs. Afterwards, `alias` refers to the built image instead of the
/// published one, unless the options set a different name. Dropping the future cancels the build and cleans up.
///
/// # Errors
/// - [`ErrorKind::HostUnsupported`] if mmdebstrap or mke2fs is missing or does not work. The hint explains the fix.
/// - [`ErrorKind::UnknownImage`] if `alias` cannot be built.
/// - [`ErrorKind::InvalidSpec`] or [`ErrorKind::InvalidName`] if an option is invalid.
/// - [`ErrorKind::Conflict`] if a derived image already uses the name.
///
/// The last three are checked up front.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// use fleetbox::images::{BuildOptions, build};
/// build("debian-12", fleetbox::Arch::host(), BuildOptions::default(), |_| {}).await?;
/// # Ok(())
/// # }
/// ```
pub async fn build(
    alias: &str,
    arch: Arch,
    options: BuildOptions,
    progress: impl Fn(Progress) + Send + Sync + 'static,
) -> Result<ImageInfo> {
    let hosts = HostPool::from_env()?.with_progress(ProgressSink::new(progress));
    let options = &options;
    let build = |engine: Engine| async move {
        let image = engine.build_image(alias.to_owned(), arch, options.clone()).await?;
        engine.checked_image(image, alias)
    };
    let image_name = options.name.as_deref().unwrap_or(alias);
    hosts.make_image(Some(image_name), build).await
}
