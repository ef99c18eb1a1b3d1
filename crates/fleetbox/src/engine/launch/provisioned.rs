//! Provides the root disk for a lean boot.
//!
//! A lean boot skips cloud-init, so it needs a *provisioned root*: a disk on which cloud-init has already created the
//! user and grown the file system. The disk of a golden snapshot (a VM that was saved after its first full boot) is
//! exactly that. One such disk serves any kernel, vCPUs, memory and devices. Reusing it means that the guest is
//! configured in the image's own way, and that no second kind of cache is needed.

use super::context::Launch;
use super::prepared::{PreparedLaunch, prepare};
use super::restore::SavedVm;
use super::{destroy, golden};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::Stage;
use crate::base::timeouts;
use crate::engine::snapshot;
use crate::model::agent::Via;
use crate::model::request::{Origin, StartRequest};
use crate::model::spec::VmSpec;
use crate::store::lock;
use crate::store::whole::write_atomic;

/// The memory that a stock system needs for a full boot. The lean VM itself may have less.
const MEMORY_MIB_MIN: u32 = 512;

/// Layers the provisioned root on top of the image, creating it first if none is cached.
pub(super) async fn provide(launch: &Launch, prepared: &mut PreparedLaunch) -> Result<()> {
    if prepared.image.0.is_without_disk() {
        return Ok(());
    }
    let root = match golden::find_with_same_root(launch, prepared)? {
        Some(root) => root,
        None => make(launch).await?,
    };
    prepared.image.0.layers = root.layers();
    prepared.root = Some(root);
    Ok(())
}

/// Provisions a root with a full boot of the image, without the request's kernel, fixtures or extra devices.
async fn make(Launch { paths, request, progress, memory, .. }: &Launch) -> Result<SavedVm> {
    let VmSpec {
        image,
        arch,
        cpus,
        memory_mib,
        disk_gib,
        host_ports,
        egress,
        ca_certificates,
        proxy,
        user_data,
        kernel,
        ..
    } = request.spec.clone();
    // Keep what ends up on the disk (its size, certificates, proxy and user data), and the network access that the user
    // data may need. The rest is reset, so that the boot is a stock one.
    let memory_mib = memory_mib.max(MEMORY_MIB_MIN);
    let mut spec = VmSpec {
        image,
        arch,
        cpus,
        memory_mib,
        disk_gib,
        host_ports,
        egress,
        ca_certificates,
        proxy,
        user_data,
        ..VmSpec::default()
    };
    // Keep `fips`, because it decides which type of SSH key is installed.
    spec.kernel.args = kernel.argument("fips").map_or_default(|mode| format!(" fips={mode}"));
    // The caller's timeout was meant for a lean boot, and `keep_failed` would rule out a golden snapshot.
    let request = StartRequest {
        spec,
        origin: Origin::Golden,
        keep_failed: false,
        host_routable: false,
        timeout: None,
        via: Via::Ssh,
        ..request.clone()
    };
    let mut stock =
        Launch { memory: memory.clone(), ..Launch::new(paths, request, progress.clone())? };
    let mut prepared = prepare(&mut stock, None).await?;
    // Prefer a whole golden snapshot, which later starts without `lean` can restore too.
    golden::provide(&stock, &mut prepared).await?;
    match prepared.saved.take() {
        Some(saved) => Ok(saved),
        None => Box::pin(make_without_memory(&stock, &prepared)).await,
    }
}

/// Saves only the disk of a stopped VM, for when no golden snapshot can be made. It is stored like a golden snapshot,
/// so that the same budget and cleanup apply, but under a key that no warm start looks up.
async fn make_without_memory(stock: &Launch, prepared: &PreparedLaunch) -> Result<SavedVm> {
    let Launch { paths, progress, .. } = stock;
    let key = golden::root_key(stock, prepared)?;
    let dir = paths.golden(&key);
    let _making = lock::lock(&paths.golden_lock(&key), || ()).await?;
    // Another start may have created it while this one waited for the lock.
    if let Some(root) = golden::open_usable(&dir, progress) {
        return Ok(root);
    }
    snapshot::remove(&dir)?;

    progress.begin(Stage::Golden);
    let mut launch = golden::new_launch(stock, &prepared.start.choice)?;
    let (record, session, _hold) =
        golden::bring_up(&mut launch, prepared.for_golden()).await.map_err(|failure| failure.0)?;
    golden::wait_until_idle(&record, &session).await?;
    destroy::stop(paths, &record.id(), timeouts::STOP_GRACE).await?;
    snapshot::save_disk(&launch.member(), &record, prepared.start.maker(&record)?, &dir).await?;
    destroy::destroy(&launch.cluster, &launch.client, &record.name).await?;

    // `golden::find_with_same_root` finds the disk by this marker file.
    write_atomic(&dir.root_mark(&key), b"")?;
    // Open it before trimming the cache, since an open snapshot cannot be removed.
    let root = golden::open_usable(&dir, progress);
    snapshot::keep_within_budget(paths, dir.dir())?;
    root.ok_or_else(|| {
        Error::new(ErrorKind::Conflict, "the lean boot disk was removed while it was being created")
            .hint("try again")
    })
}
