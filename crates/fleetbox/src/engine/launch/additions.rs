//! Checks, fingerprints and copies what a caller adds to a stock VM: a kernel, extra disks and live mounts.
//!
//! The file formats are handled by `disk::kernel` and `engine::prepare`.
//!
//! To *stage* the caller's kernel is to turn a kernel file, build tree or package into one kernel file and one module
//! directory. The fingerprints go into the cache key of a *golden snapshot*: a VM saved after its first boot, which
//! later starts with the same configuration restore instead of booting.
//!
//! `Sources` says where the caller's files are: at their own paths, or among the uploads (`sent`) of a remote caller.

use std::path::PathBuf;

use super::sources::Sources;
use crate::base::digest::Sha256;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;
use crate::base::text::hex;
use crate::base::work;
use crate::disk::fixture;
use crate::disk::host_file::HostFile;
use crate::disk::image::CachedImage;
use crate::disk::kernel::initramfs::ImageOverride;
use crate::disk::kernel::stage::StagedKernel;
use crate::disk::kernel::{self, given};
use crate::disk::qcow2::DiskChain;
use crate::engine::images;
use crate::engine::prepare::extra_disk;
use crate::model::disk::{self, Disk, DiskSource, PlacedDisk};
use crate::model::given_code::GivenCode;
use crate::model::record::VmRecord;
use crate::model::spec::VmSpec;
use crate::store::optional;
use crate::store::paths::{ClusterPaths, MemberPaths, Paths};
use crate::store::whole::{create_staging_dir, make_private_dir, write_json};
use crate::sys::{nofollow, user_file};

/// Checks the kernel files and live mount directories, which must be usable at every start.
pub(super) fn check(paths: &Paths, spec: &VmSpec) -> Result<()> {
    user_file::check_links(spec)?;
    // The kernel may be a build tree, which is a directory and so cannot be opened as a file.
    let is_tree = |path: &&PathBuf| path.is_dir() && spec.kernel.file.as_ref() == Some(path);
    spec.kernel
        .files()
        .filter(|path| !is_tree(path))
        .try_for_each(|path| HostFile::open(path).map(drop))?;
    for mount in &spec.mounts {
        fixture::check_directory("mount", &mount.host, paths.root())?;
        // The state directory contains the SSH keys and other VMs' disks, which a guest must not reach. Symlinks are
        // resolved so that they cannot disguise it.
        let real = mount.host.canonicalize().ok().zip(paths.root().canonicalize().ok());
        if real.is_some_and(|(host, root)| host.starts_with(root)) {
            let message =
                format!("the mount {} is inside the state directory", mount.host.display());
            return Err(
                Error::new(ErrorKind::InvalidPath, message).hint("mount a different directory")
            );
        }
    }
    Ok(())
}

/// Checks that an extra disk's source file can be copied.
pub(super) fn check_disk(sources: Sources<'_>, disk: &Disk) -> Result<()> {
    let DiskSource::File(path) = &disk.source else { return Ok(()) };
    let path = sources.file(path)?;
    let file = HostFile::open_disk(&path)?;
    file.check_unused()?;
    disk.check_size(file.size_bytes)
}

/// Fingerprints the VM's kernel files, initramfs additions and extra disk sources. The values and their order are part
/// of the golden snapshot's key.
pub(super) async fn stamps(
    sources: Sources<'_>,
    spec: &VmSpec,
    progress: &ProgressSink,
) -> Result<Vec<String>> {
    let kernel = sources.spec(spec)?.kernel;
    let mut stamps = Vec::new();
    for path in kernel.files() {
        stamps.push(content_digest(sources.paths, path.clone()).await?);
    }
    // A generated initramfs contains the `early` modules, which it loads, and the `overrides` that hide the image's
    // builds of the caller's modules. It does not exist yet, so these inputs stand for it.
    let early = sources.staged.iter().flat_map(|staged| staged.early.iter().flatten());
    stamps.extend(early.map(|module| hex(&Sha256::digest(&module.code))));
    stamps.extend(sources.staged.iter().flat_map(|staged| &staged.overrides).map(|it| match it {
        ImageOverride::File { code, .. } => hex(&Sha256::digest(code)),
        ImageOverride::EmptyDirectory(path) => path.clone(),
    }));
    for disk in &spec.disks {
        match &disk.source {
            DiskSource::File(path) => {
                stamps.push(content_digest(sources.paths, sources.file(path)?).await?);
            }
            DiskSource::Image(image) => {
                stamps.push(
                    images::resolve_for(None, sources.paths, image, spec.arch, progress)
                        .await?
                        .digest,
                );
            }
            DiskSource::Blank { .. } | DiskSource::Invalid(_) => {}
        }
    }
    Ok(stamps)
}

/// Identifies a file by its content, which survives a new checkout. The file is read again only after it has changed.
async fn content_digest(paths: &Paths, path: PathBuf) -> Result<String> {
    let directory = paths.digests();
    work::run("read a file", move |cancel| {
        let file = HostFile::open(&path)?;
        let memo = directory.join(hex(&Sha256::digest(path.as_os_str().as_encoded_bytes())));
        if let Some([stamp, digest]) = optional::read_json::<[String; 2]>(&memo)
            && stamp == file.stamp
        {
            return Ok(digest);
        }
        let digest = file.digest(cancel)?;
        make_private_dir(&directory)?;
        write_json(&memo, &[&file.stamp, &digest])?;
        Ok(digest)
    })
    .await
}

/// Copies the kernel and creates the extra disks of a VM that is not a fork, and adds the disks to its record.
pub(super) async fn make(
    sources: Sources<'_>,
    record: &mut VmRecord,
    member: &MemberPaths,
    progress: &ProgressSink,
) -> Result<()> {
    copy_kernel(sources, (record, member), member).await?;
    for disk in record.spec.disks.clone() {
        let slots = disk::free_slots(&disk, &record.placed_disks, record.spec.all_disk_slots())?;
        let made = make_disk(sources, (record, member), disk, progress).await?;
        record.placed_disks.push(PlacedDisk { slots, ..made });
    }
    Ok(())
}

/// Creates the files of one extra disk. The caller must hold the cluster lock.
pub(crate) async fn make_disk(
    sources: Sources<'_>,
    (record, member): (&VmRecord, &MemberPaths),
    disk: Disk,
    progress: &ProgressSink,
) -> Result<PlacedDisk> {
    check_disk(sources, &disk)?;
    // Keeping `_image` alive prevents the image's removal until the disk has been created.
    let (source, _image) = match &disk.source {
        DiskSource::File(path) => (sources.file(path)?, None),
        DiskSource::Image(image) => {
            let image =
                images::resolve_for(None, sources.paths, image, record.spec.arch, progress).await?;
            // Only the raw file is copied, which would leave out a derived image's layers. With a copy of its boot
            // image, the guest could not tell which of the two partitions is its root.
            if !image.layers.is_empty() || image.path == record.image_path {
                let problem = "cannot be a derived image or the VM's boot image";
                return Err(disk.refused(problem, "use another image"));
            }
            (image.path.clone(), Some(image))
        }
        DiskSource::Blank { .. } | DiskSource::Invalid(_) => (PathBuf::new(), None),
    };
    let added = member.added();
    work::run("create a disk", move |cancel| extra_disk::make(disk, &source, &added, cancel)).await
}

/// Finds the caller's kernel and modules, and unpacks them if need be.
pub(super) async fn stage(
    Sources { paths, sent, .. }: Sources<'_>,
    spec: &VmSpec,
) -> Result<StagedKernel> {
    // A remote caller has staged its kernel on its own host, and uploaded the result.
    if let Some(sent) = sent {
        return Ok(StagedKernel::sent(paths, sent));
    } else if !spec.has_own_kernel_code() {
        return Ok(StagedKernel::default());
    }
    let paths = paths.clone();
    let spec = spec.clone();
    work::run("find a kernel", move |cancel| StagedKernel::of(&paths, &spec, cancel)).await
}

/// Completes the staging by reconciling the caller's modules with the image's own. `is_cold` means that the VM boots,
/// rather than being restored from a golden snapshot.
pub(super) async fn fit_to_image(
    paths: &Paths,
    spec: &VmSpec,
    staged: StagedKernel,
    image: &CachedImage,
    is_cold: bool,
) -> Result<StagedKernel> {
    if spec.modules().is_none() || image.is_without_disk() {
        return Ok(staged);
    }
    let paths = paths.clone();
    let spec = spec.clone();
    let image = image.clone();
    work::run("read the image's modules", move |cancel| {
        staged.fit_to_image(&paths, &spec, &image, is_cold, cancel)
    })
    .await
}

/// Records which kernel and module builds this start gives the VM, for the health check to compare with the guest. A
/// fork of a named snapshot stages nothing, and keeps its snapshot's record.
pub(super) fn record_kernel_builds(
    sources: Sources<'_>,
    record: &VmRecord,
    member: &MemberPaths,
) -> Result<()> {
    let Some(staged) = sources.staged else { return Ok(()) };
    match &staged.code {
        Some(code) => {
            let code = GivenCode { host_key: record.host_key.clone(), ..code.clone() };
            code.write(member)
        }
        None => optional::remove_file(&member.added().code()),
    }
}

/// Writes the VM's own kernel and initrd into `to`. If the caller gave no initrd, one is generated where needed.
/// `member` is the directory with the VM's disk layers, from which the image's modules are read.
async fn copy_kernel(
    sources: Sources<'_>,
    (record, member): (&VmRecord, &MemberPaths),
    to: &MemberPaths,
) -> Result<()> {
    // Other VMs boot whichever kernel is installed on their disk, so they need no copy.
    if !record.spec.kernel.is_fixed() {
        return Ok(());
    }
    let spec = sources.spec(&record.spec)?;
    let added = to.added();
    let early = sources.staged.and_then(|staged| staged.early.clone());
    let file = spec
        .kernel
        .file
        .clone()
        .unwrap_or_else(|| kernel::extracted(sources.paths, &record.image_digest));
    let layers: Vec<_> = record.layers.iter().map(|layer| member.layer(layer)).collect();
    let overrides = sources.staged.map_or_default(|it| it.overrides.clone());
    let state = sources.paths.clone();
    let image = record.image_path.clone();
    let needs_initramfs = spec.kernel.initrd.is_none() && record.backend.capabilities().guest;
    work::run("copy a kernel", move |cancel| {
        let initramfs = if needs_initramfs {
            let disk = DiskChain::open(state.root(), &image, &layers)?;
            kernel::initramfs::for_kernel(&spec, &file, &disk, early, &overrides)?
        } else {
            None
        };
        given::copy(&state, &spec, &added, initramfs, cancel)
    })
    .await
}

/// Copies the caller's kernel again before an existing VM boots: it may have been rebuilt.
pub(super) async fn renew(
    sources: Sources<'_>,
    cluster: &ClusterPaths,
    record: &VmRecord,
) -> Result<()> {
    let kernel = &record.spec.kernel;
    let member = cluster.member(&record.name);
    if !record.spec.has_own_kernel_code() {
        return Ok(());
    }
    // The old files may be hard links into a snapshot, so replace them by renaming instead of overwriting them.
    let half_made = create_staging_dir(cluster.dir())?;
    let fresh = MemberPaths::at(half_made.path().to_owned());
    copy_kernel(sources, (record, &member), &fresh).await?;
    record_kernel_builds(sources, record, &member)?;
    let mut pairs = given::copies(kernel, &fresh.added())
        .into_iter()
        .zip(given::copies(kernel, &member.added()));
    pairs.try_for_each(|(from, to)| {
        if from.exists() {
            nofollow::rename(&from, &to).map_err(|e| Error::io("create", &to, e))
        } else {
            // The new kernel may need no initramfs, and the boot plan would pick up a leftover one.
            optional::remove_file(&to)
        }
    })
}
