//! Owns the calls for the images of the default [`Host`](crate::Host).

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

/// Lists the images that can be used: those in the cache, and the published ones for this host's architecture. The list
/// is sorted by reference; the cached images of one reference come first, from new to old.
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

/// Fetches an image, unless it is cached. `reference` is an alias, a URL (with an optional `#sha256=…` or
/// `#sha512=…`) or a path.
/// Dropping the future ends the transfer; the next call continues it.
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
    let hosts = HostPool::from_env()?.telling(ProgressSink::new(progress));
    hosts.make_image(None, |engine| pull_on(engine, reference, arch, false)).await
}

async fn pull_on(engine: Engine, reference: &str, arch: Arch, refresh: bool) -> Result<ImageInfo> {
    let image = engine.send_image(FromCaller::argument(reference), arch).await?;
    engine.checked_image(engine.pull(image.for_request(), arch, refresh).await?, reference)
}

/// Like [`pull`], but asks the server again if `reference` is a URL without a checksum whose image is cached: what such a
/// URL names may change, as with `latest`. The image is fetched if the server has a newer one. VMs that are based on the
/// older one keep it.
///
/// # Errors
/// The errors of [`pull`].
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
    let hosts = HostPool::from_env()?.telling(ProgressSink::new(progress));
    hosts.make_image(Some(reference), |engine| pull_on(engine, reference, arch, true)).await
}

/// Removes all cached images that `reference` names, and returns the bytes of disk that this frees. A
/// [derived](crate::ImageRecipe) image can be removed at any time: VMs and images made from it have all the files they need.
///
/// # Errors
/// [`ErrorKind::NotFound`] if the image is not in the cache; [`ErrorKind::UnknownImage`] for a `derived:` reference
/// that fits no image; [`ErrorKind::Conflict`] if a VM, a snapshot or a derived image is based on it or has a record that cannot be
/// read, unless `force` is set. With `force` such a VM or snapshot can never start again, and such derived images are removed, too.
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

/// Copies the raw or qcow2 disk at `path` into the cache under `alias`. From then on `alias` stands for this image,
/// even if a published image has that name. The file at `path` is not changed.
///
/// # Errors
/// [`ErrorKind::InvalidPath`], [`ErrorKind::ImageUnreadable`], [`ErrorKind::NoSpace`]; [`ErrorKind::InvalidName`] if
/// `alias` could be taken for a path; [`ErrorKind::Conflict`] if a derived image has that name.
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
    let hosts = HostPool::from_env()?.telling(ProgressSink::new(progress));
    let import = |engine: Engine| async move {
        let sent = engine.send_file(FromCaller::argument(path)).await?;
        let is_uploaded = sent.is_some();
        match engine.import(path.to_owned(), sent, alias.to_owned(), arch, false).await {
            Ok(image) => engine.checked_image(image, alias),
            // The host only knows the file by its digest.
            Err(error) if is_uploaded => {
                Err(error.within(format!("cannot import {}", path.display())))
            }
            Err(error) => Err(error),
        }
    };
    hosts.make_image(Some(alias), import).await
}

/// Like [`import`], but for a qcow2 disk that is based on other files. They must be in the same directory as `path`. All
/// of them become one disk. Use this only if you trust whoever made the files: they choose which files of the directory
/// the guest can read.
///
/// # Errors
/// The errors of [`import`]; [`ErrorKind::ImageUnreadable`] if a file is based on one in another directory.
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
    let hosts = HostPool::from_env()?.telling(ProgressSink::new(progress));
    let engine = hosts.only_here("import a disk with its backing files")?;
    engine.import(path.to_owned(), None, alias.to_owned(), arch, true).await
}

/// Builds `alias` (debian-12 or debian-13) from the host's own Debian packages with mmdebstrap, in about a minute. This
/// works as root, or as an ordinary user with subordinate ids. From then on `alias` stands for the built image instead
/// of the published one, unless the options set another name. Dropping the future ends the build and leaves nothing
/// behind.
///
/// # Errors
/// [`ErrorKind::HostUnsupported`] if mmdebstrap or mke2fs is missing or cannot work; the hint names the fix. Before any
/// work: [`ErrorKind::UnknownImage`] if `alias` cannot be built, [`ErrorKind::InvalidSpec`] and
/// [`ErrorKind::InvalidName`] for bad options, [`ErrorKind::Conflict`] if a derived image has the name.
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
    let hosts = HostPool::from_env()?.telling(ProgressSink::new(progress));
    let options = &options;
    let build = |engine: Engine| async move {
        let image = engine.build_image(alias.to_owned(), arch, options.clone()).await?;
        engine.checked_image(image, alias)
    };
    hosts.make_image(Some(options.name.as_deref().unwrap_or(alias)), build).await
}
