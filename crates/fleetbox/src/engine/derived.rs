//! The engine's side of building a derived image from a recipe. The caller runs the recipe's steps in a VM.
//!
//! Each step produces a disk *layer*, which is stored under a key that covers this step and all earlier ones. A build
//! calls [`base`], then [`claim`] to find out where to continue, [`take`] after each step that it runs, and finally
//! [`finish`].

use std::time::SystemTime;

use super::answer::{BaseImage, Leased};
use super::choose::select::{self, WantedBackend};
use super::images;
use super::images::layer::{self, Layer};
use super::prepare::{disk, layers};
use super::snapshot;
use crate::base::digest::Sha256;
use crate::base::error::{Error, Result};
use crate::base::progress::ProgressSink;
use crate::base::text::hex;
use crate::base::work;
use crate::control::client::Client;
use crate::control::message::MemberAction;
use crate::disk::{kernel, sparse};
use crate::model::file_name::SafeFileName;
use crate::model::image::ImageInfo;
use crate::model::machine::Backend;
use crate::model::record::{VmId, VmRecord};
use crate::model::request::LayerPlan;
use crate::model::spec::Arch;
use crate::store::lock;
use crate::store::paths::Paths;
use crate::store::whole::make_private_dir;

/// Resolves the image that the first step runs on. The lease keeps it from being removed.
pub(super) async fn base(
    paths: &Paths,
    (reference, arch): (&str, Arch),
    asked: Option<Backend>,
    progress: &ProgressSink,
) -> Result<Leased<BaseImage>> {
    make_private_dir(paths.root())?;
    let backend = select::named(WantedBackend { recorded: None, asked, network: None })?;
    let image = images::resolve_for(backend, paths, reference, arch, progress).await?;
    let base_image = BaseImage {
        digest: image.digest.clone(),
        size_bytes: image.size_bytes,
        is_derived: !image.layers.is_empty(),
    };
    Ok(Leased::new(base_image, image))
}

/// Locks all layers that still have to be built, and returns the index and digest of the last layer that exists.
///
/// Every process locks the layers in the order of the steps, so concurrent builds cannot deadlock.
pub(super) async fn claim(
    paths: &Paths,
    keys: &[SafeFileName],
    progress: &ProgressSink,
) -> Result<Leased<Option<(usize, String)>>> {
    let mut has_reported_wait = false;
    loop {
        let existing = last_existing_layer(paths, keys);
        let first_missing = existing.as_ref().map_or(0, |(index, _)| index + 1);

        let mut locks = Vec::new();
        for SafeFileName(key) in &keys[first_missing..] {
            // A layer whose record is unreadable looks missing too. Fail here rather than overwrite it.
            Layer::read(&layer::dir(paths, key))?;
            let report_wait = || {
                if !has_reported_wait {
                    has_reported_wait = true;
                    progress.note("waiting for another process that is building the same image");
                }
            };
            locks.push(lock::lock(&layer::lock_path(paths, key), report_wait).await?);
        }

        // Another process may have built or removed layers while this one waited. If so, these are the wrong locks:
        // release them and start over.
        if last_existing_layer(paths, keys) == existing {
            layer::remove_half_made(paths)?;
            return Ok(Leased::new(existing, locks));
        }
    }
}

/// The index and digest of the last of these layers that exists.
fn last_existing_layer(paths: &Paths, keys: &[SafeFileName]) -> Option<(usize, String)> {
    for (index, SafeFileName(key)) in keys.iter().enumerate().rev() {
        if let Some(layer) = Layer::find(paths, key) {
            return Some((index, layer.digest));
        }
    }
    None
}

/// Stores the changes on the VM's disk as a layer, which the caller must have claimed.
///
/// Some VMMs, such as cloud-hypervisor, *hold back writes*: a write may only reach the disk file at the next flush.
/// The file of a running VM is then incomplete, so the caller must stop the VM first.
pub(super) async fn take(
    paths: &Paths,
    vm: &VmId,
    plan: LayerPlan,
    progress: &ProgressSink,
) -> Result<()> {
    let member = paths.member(vm);
    let key = plan.key.0;
    let record = VmRecord::read(&member)?.ok_or_else(|| Error::not_running(vm.name.as_str()))?;

    // The new layer's directory gets links to all layers below it, so it does not depend on the VM's directory.
    let dir = layer::half_made(paths, &key)?;
    let top = layers::new_name()?;
    let below: Vec<_> = record.layers.iter().map(|layer| member.layer(layer)).collect();
    layer::link(&below, &dir)?;

    // A stopped VM's overlay is copied as a file. A running VM's overlay is copied by its VMM.
    let target = dir.join(&top);
    if record.backend.capabilities().holds_back_writes {
        work::run("copy a disk", move |_| sparse::copy(&member.disk(), &target)).await?;
    } else {
        disk::create_for(&record, &target)?;
        let client = Client::new(paths.cluster(&vm.cluster).socket());
        client.act(&vm.name, MemberAction::CopyDisk { target }).await?;
    }

    let chain = std::iter::once(top.clone()).chain(record.layers).collect();
    let layer = Layer {
        format: layer::FORMAT.newest,
        // The same step can produce other files next time, so each build of a layer gets a new digest.
        digest: hex(&Sha256::digest(format!("{key} {top}"))),
        key,
        parent: plan.parent.map(|parent| parent.0),
        from: plan.from,
        step: plan.step,
        arch: record.spec.arch,
        disk_gib: record.spec.disk_gib,
        // This merges files if the chain is longer than cloud-hypervisor can open.
        layers: layers::shorten(paths.root(), &record.image_path, &dir, chain).await?,
        file_sizes: crate::store::moved::file_sizes(&dir)?,
        image_path: record.image_path,
        image_stamp: record.image_stamp,
        created_at: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
    };
    // The layer only becomes visible with `commit`, once its kernel is ready. The record is written first, so that if
    // this process is killed, the cleanup knows which extracted kernel to remove.
    layer.write(paths)?;

    // If the steps left the kernel unchanged, link the files that were already extracted for the earlier image.
    if let Some(SafeFileName(earlier_digest)) = &plan.kernel_of {
        kernel::share(paths, earlier_digest, &layer.digest)?;
    }
    kernel::extract(paths, &layer.image_in(&dir, &plan.label), progress).await?;
    layer.commit(paths)
}

/// Names and describes the image whose last layer has this key. Returns `None` if the layer has been removed.
pub(super) async fn finish(
    paths: &Paths,
    key: &str,
    name: Option<String>,
) -> Result<Option<ImageInfo>> {
    // The lock keeps others from removing the layer until it has its name and the cache is within its budget.
    let _lock = lock::lock(&layer::lock_path(paths, key), || ()).await?;
    let Some(layer) = Layer::find(paths, key) else { return Ok(None) };
    layer::mark_layer_used(paths, key)?;
    if let Some(name) = &name {
        // Another image may have taken the name during the build.
        images::check_derived_name(paths, name)?;
        layer::set_name(paths, name, &layer)?;
    }
    snapshot::keep_within_budget(paths, &layer::dir(paths, key))?;
    Ok(Some(layer.describe(paths, &name.unwrap_or_else(|| layer.reference()))))
}
