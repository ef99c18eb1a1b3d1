//! Speeds up the first boot of a VM that will be saved as a golden snapshot, which later starts restore instead of
//! booting. It reuses the caches, such as compiled AppArmor profiles, from another golden snapshot of the same image.
//!
//! The caches are delivered in the initrd, because AppArmor runs before cloud-init can write anything, and the host
//! cannot modify an ext4 file system. The VM does not simply boot from the other snapshot's disk, because a test would
//! then find an earlier boot in the journal and in cloud-init's state, depending on what was cached.

use super::context::Launch;
use super::prepared::PreparedLaunch;
use super::restore::SavedVm;
use crate::base::error::{Error, Result};
use crate::base::work;
use crate::disk::kernel::boot_cache::initrd_with_caches;
use crate::disk::qcow2::DiskChain;
use crate::model::spec::{VmSpec, is_default};
use crate::store::whole::{StagingDir, create_staging_dir, write_atomic};

/// Whether the caches of this VM depend on its image alone. User data may change profiles or run any code, and kernel
/// options decide whether AppArmor runs at all.
fn depends_only_on_image(spec: &VmSpec) -> bool {
    is_default(&spec.user_data) && is_default(&spec.kernel)
}

/// Switches the boot to an initrd with the caches of `source`, if they apply. Returns the temporary directory that
/// contains the initrd, which the caller must keep during the boot.
pub(super) async fn add(
    Launch { paths, request, .. }: &Launch,
    prepared: &mut PreparedLaunch,
    source: SavedVm,
) -> Result<Option<StagingDir>> {
    let image = &prepared.image.0;
    // `source` is the other golden snapshot. Both VMs must be stock, so that its caches are the ones that this boot
    // would compute. An image with layers has booted before, so it already contains its caches.
    let is_suitable = depends_only_on_image(&request.spec)
        && depends_only_on_image(&source.member.record.spec)
        && image.layers.is_empty();
    let Some(initrd) = prepared.start.image_initrd().filter(|_| is_suitable) else {
        return Ok(None);
    };

    let dir = create_staging_dir(&paths.goldens())?;
    let extended_path = dir.path().join("initrd");
    let booted = DiskChain::open(paths.root(), &image.path, &source.layers())?;
    let stock_path = initrd.clone();
    let target = extended_path.clone();
    let has_caches = work::run("read the boot caches", move |_| {
        let stock = std::fs::read(&stock_path).map_err(|e| Error::io("read", &stock_path, e))?;
        let Some(extended) = initrd_with_caches(stock, &booted)? else { return Ok(false) };
        write_atomic(&target, &extended).map(|()| true)
    });
    if !has_caches.await? {
        return Ok(None);
    }
    *initrd = extended_path;
    Ok(Some(dir))
}
