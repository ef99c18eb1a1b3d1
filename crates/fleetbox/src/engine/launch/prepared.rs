//! Resolves what a VM needs before it can be created or booted: its backend, image, kernel and source snapshot.
//!
//! A *fork* is a VM created from a snapshot. A *warm start* forks a *golden snapshot*, which is a cached first boot. A
//! *lean boot* skips cloud-init, so it borrows the configured root disk of such a snapshot.

use std::path::PathBuf;

use super::context::Launch;
use super::plan::{self, BootableImage, PlannedStart};
use super::restore::{self, SavedVm};
use super::{fallback, host_nic};
use crate::base::error::{Error, ErrorKind, Result};
use crate::disk::image::CachedImage;
use crate::disk::kernel::{self, BootSource};
use crate::engine::choose::nested;
use crate::engine::choose::select::{self, Choice, WantedBackend};
use crate::engine::choose::workaround;
use crate::engine::images;
use crate::model::machine::{Accel, Backend, Capability};
use crate::model::plan::QemuWorkaround;
use crate::model::record::VmRecord;
use crate::model::request::{Forking, Origin, StartRequest};
use crate::model::spec::{Arch, VmSpec};
use crate::ssh::keys::KeyKind;

/// The resolved inputs of a boot or restore.
pub(super) struct PreparedLaunch {
    pub image: BootableImage,
    pub start: PlannedStart,
    /// The snapshot from which a new VM is forked.
    pub saved: Option<SavedVm>,
    /// The golden snapshot that provides a lean boot's root disk. Keeping it open prevents the removal of its layers.
    pub root: Option<SavedVm>,
}

impl PreparedLaunch {
    /// The same image and VMM, for the boot of a golden snapshot.
    pub(super) fn for_golden(&self) -> Self {
        let mut start = self.start.clone();
        // The snapshot's key depends on the backend, so this boot must not switch backends. `golden::provide` handles
        // that fallback, with a new key.
        start.choice.next = None;
        Self { image: self.image.clone(), start, saved: None, root: None }
    }
}

/// Chooses the backend and boot method, and fetches or extracts whatever is missing. `known` is the VM's record if it
/// already exists, and takes precedence over the request.
///
/// This may change the request: a fork adopts its snapshot's spec, and a warm start may become a cold boot.
pub(super) async fn prepare(
    launch: &mut Launch,
    known: Option<&VmRecord>,
) -> Result<PreparedLaunch> {
    // A snapshot is only the source of a new VM. An existing VM boots its own disk, whatever the request names.
    let mut saved = match &launch.request.origin {
        Origin::Snapshot(of, _) if known.is_none() => Some(restore::open_named(&launch.paths, of)?),
        _ => None,
    };
    if let Some(saved) = &saved {
        adopt_saved_spec(&mut launch.request, saved)?;
    }
    let choice = choose(launch, known.or(saved.as_ref().map(|saved| &saved.member.record))).await?;
    if host_nic::is_requested(&launch.request, choice.backend) {
        host_nic::check(&launch.request, known)?;
        if known.is_none() && launch.request.origin == Origin::Warm {
            launch.progress.note("using a cold boot because snapshots have no host-facing NIC");
            launch.request.origin = Origin::Boot;
        }
    }
    // The backend is chosen first, because the fake backend needs no image.
    let image = image(launch, known, saved.as_ref(), &choice).await?;
    let spec = known.map_or(&launch.request.spec, |record| &record.spec);
    if let Some(firmware) = spec.hardware.firmware
        && !image.0.is_without_disk()
    {
        kernel::check_loader(&launch.paths, &image.0, firmware)?;
    }
    let mut start = plan::plan_start(choice, spec, &image, &launch.progress)?;
    start.lent_ports = launch.request.sent.as_ref().map(|sent| sent.ports.clone());
    start.is_new = known.is_none();
    start.may_retry_emulated = fallback::may_retry_emulated(&launch.request, spec);
    // Unlike the plan, the image also knows the kernel that firmware will boot.
    let image_kernel = match &image.1 {
        BootSource::Kernel(files) => Some(files.kernel.clone()),
        BootSource::Loader { .. } | BootSource::Nothing => None,
    };
    start.workaround = qemu_workaround(launch, &start.choice, spec, image_kernel).await;
    if let (Some(saved), Origin::Snapshot(_, forking)) = (&mut saved, &launch.request.origin) {
        // A fork boots from the saved disks instead of restoring the saved memory if the caller asks for that, or if
        // this host cannot restore the memory and the caller allows the fallback. `fit` checks that, and on success
        // replaces the workaround chosen above with the one that the VM was saved with.
        if *forking == Forking::Boot {
            saved.boots = true;
        } else if let Err(error) = saved.fit(&mut start) {
            if *forking != Forking::RestoreOrBoot {
                return Err(error);
            }
            launch.progress.note(restore::cold_boot_note(&error));
            saved.boots = true;
        }
    }
    Ok(PreparedLaunch { image, start, saved, root: None })
}

/// The workaround that this guest needs on the chosen VMM, if any.
pub(super) async fn qemu_workaround(
    launch: &Launch,
    choice: &Choice,
    spec: &VmSpec,
    image_kernel: Option<PathBuf>,
) -> Option<QemuWorkaround> {
    let kernel = if spec.kernel.file.is_none() {
        image_kernel
    } else if let Ok(located) = launch.sources().spec(spec) {
        located.kernel.file
    } else {
        // A remote caller need not send the kernel of an existing VM again, so this reads the VM's own copy.
        Some(launch.member().added().kernel())
    };
    // A wrapper script may run guests although it reports no version.
    workaround::needed(choice, spec, kernel).await.unwrap_or_else(|error| {
        launch.progress.note(format!("QEMU's known bugs are not avoided: {}", error.line()));
        None
    })
}

/// Makes a fork use the saved VM's spec, and rejects options that would change the VM itself.
fn adopt_saved_spec(request: &mut StartRequest, saved: &SavedVm) -> Result<()> {
    let spec = &saved.member.record.spec;
    // `given` lists the options that the caller has set explicitly.
    if !request.given.is_empty() && request.spec.machine() != spec.machine() {
        return Err(Error::new(
            ErrorKind::InvalidSpec,
            "a VM started from a snapshot keeps the image, vCPUs, memory, disk and fixtures that it was saved with",
        )
        .hint("remove these options"));
    }
    // A caller that set options keeps its spec, which can differ only in network settings and backend requirements.
    if request.given.is_empty() {
        request.spec = spec.clone();
    }
    Ok(())
}

/// Selects the backend and accelerator, and warns about their limitations. `known` is an existing or saved VM's record.
async fn choose(
    Launch { paths, request, progress, .. }: &Launch,
    known: Option<&VmRecord>,
) -> Result<Choice> {
    let wanted = WantedBackend {
        recorded: known.map(|record| record.backend),
        asked: request.backend.or_else(|| select::implied(&request.spec, request.host_routable)),
        network: request.network,
    };
    let spec = known.map_or(&request.spec, |record| &record.spec);
    let arch = spec.arch;
    // The request's requirements also apply to an existing VM, since each start may use a different backend.
    let mut needs = spec.needed();
    needs.extend(&request.spec.needs);
    // vz cannot lose unflushed writes, but release 0d87953 created vz VMs that ask for it. No other backend can run
    // them, so the requirement is dropped.
    if wanted.recorded == Some(Backend::Vz) && spec.needed().contains(&Capability::DiskLoss) {
        needs.remove(&Capability::DiskLoss);
        progress.note("vz does not report flushes, so this disk loses no writes in a power cut");
    }
    let choice = select::choose(paths, wanted, arch, &needs, progress).await?;
    let choice = fallback::restrict(choice, request, arch)?;
    if spec.nested_virt && choice.backend.capabilities().guest {
        nested::check(choice.backend, choice.accel, arch)?;
        if choice.accel == Accel::Tcg
            && let Some(doubts) = nested::emulation_warning(&choice.program, spec.cpus).await
        {
            progress.note(doubts);
        }
    }
    // With `Origin::Golden`, the caller may only be computing a key, without starting a VM.
    if let Some(note) = choice.note.as_ref().filter(|_| request.origin != Origin::Golden) {
        let is_fork = matches!(request.origin, Origin::Snapshot(..));
        let boots = known.is_some() && !is_fork || request.origin == Origin::Boot;
        let emulates = choice.accel == Accel::Tcg && arch == Arch::host();
        let time = if boots && emulates && !spec.kernel.lean {
            "; its boot takes about a minute"
        } else {
            ""
        };
        progress.note_logged_once(note, time);
    }
    Ok(choice)
}

/// The SSH key type for a new VM that boots this image.
pub(super) fn key_kind_for((_, source): &BootableImage, spec: &VmSpec) -> KeyKind {
    match source {
        BootSource::Kernel(files) => {
            KeyKind::for_kernel(&(files.cmdline.clone() + &spec.kernel.args))
        }
        // The kernel's arguments are not known here. Every sshd accepts ECDSA, also one in FIPS mode.
        BootSource::Loader { .. } => KeyKind::Ecdsa,
        BootSource::Nothing => KeyKind::default(),
    }
}

/// Resolves the image and extracts its kernel. An existing or saved VM uses the image that backs its disk, and a new VM
/// uses the requested one.
async fn image(
    Launch { paths, request, progress, .. }: &Launch,
    known: Option<&VmRecord>,
    saved: Option<&SavedVm>,
    choice: &Choice,
) -> Result<BootableImage> {
    let spec = &request.spec;
    let image_of = |record: &VmRecord, layers: Vec<PathBuf>| -> Result<CachedImage> {
        // The disk is an overlay, so it is garbage if its image has changed. Both calls check that. Only the second
        // names the VM in its error, which would be misleading for a snapshot.
        known.map_or_else(|| record.check_base_image(), VmRecord::check_image)?;
        Ok(CachedImage {
            _in_use: None,
            reference: record.spec.image.clone(),
            path: record.image_path.clone(),
            digest: record.image_digest.clone(),
            size_bytes: record.image_stamp.size_bytes,
            arch: record.spec.arch,
            layers,
        })
    };
    let image = match (known, saved) {
        (Some(record), _) => {
            let member = paths.cluster(&record.cluster).member(&record.name);
            image_of(record, record.layers.iter().map(|layer| member.layer(layer)).collect())?
        }
        (None, Some(saved)) => image_of(&saved.member.record, saved.layers())?,
        (None, None) => {
            let backend = Some(choice.backend);
            images::resolve_for(backend, paths, &spec.image, spec.arch, progress).await?
        }
    };
    let source = kernel::extract(paths, &image, progress).await?;
    Ok((image, source))
}
