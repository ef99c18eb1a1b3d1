//! Owns the engine's part in deriving an image: which layers exist, and making one of a VM's disk. The caller runs
//! the steps.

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
use crate::base::work;
use crate::control::client::Client;
use crate::control::message::MemberAction;
use crate::disk::{kernel, sparse};
use crate::model::file_name::FileWord;
use crate::model::image::ImageInfo;
use crate::model::machine::Backend;
use crate::model::record::{VmId, VmRecord};
use crate::model::request::LayerPlan;
use crate::model::spec::Arch;
use crate::store::lock;
use crate::store::paths::Paths;
use crate::store::whole::make_private_dir;

pub(super) async fn base(
    paths: &Paths,
    (image, arch): (&str, Arch),
    asked: Option<Backend>,
    progress: &ProgressSink,
) -> Result<Leased<BaseImage>> {
    make_private_dir(paths.root())?;
    let backend = select::named(WantedBackend { recorded: None, asked, network: None })?;
    let image = images::resolve_for(backend, paths, image, arch, progress).await?;
    let (digest, is_derived) = (image.digest.clone(), !image.layers.is_empty());
    Ok(Leased::new(BaseImage { digest, size_bytes: image.size_bytes, is_derived }, image))
}

/// Locks the layers after the last one that exists. Every process that makes the same layers locks them in the same order.
/// Returns the index and the digest of that last one.
pub(super) async fn claim(
    paths: &Paths,
    keys: &[FileWord],
    progress: &ProgressSink,
) -> Result<Leased<Option<(usize, String)>>> {
    let last = || {
        keys.iter()
            .enumerate()
            .rev()
            .find_map(|(at, key)| Some((at, Layer::find(paths, &key.0)?.digest)))
    };
    let mut told = false;
    loop {
        let (found, mut locks) = (last(), Vec::new());
        for FileWord(key) in &keys[found.as_ref().map_or(0, |(at, _)| at + 1)..] {
            // A layer whose record cannot be read is not replaced.
            Layer::read(&layer::dir(paths, key))?;
            let waiting = || {
                if !std::mem::replace(&mut told, true) {
                    progress.note("waiting for another process that is building the same image");
                }
            };
            locks.push(lock::lock(&layer::lock_path(paths, key), waiting).await?);
        }
        if last() == found {
            layer::remove_half_made(paths)?;
            return Ok(Leased::new(found, locks));
        }
    }
}

/// Makes a layer of the VM's disk. The caller has claimed it, and has stopped a VM that holds back writes.
pub(super) async fn take(
    paths: &Paths,
    vm: &VmId,
    plan: LayerPlan,
    progress: &ProgressSink,
) -> Result<()> {
    let (member, key) = (paths.member(vm), plan.key.0);
    let record = VmRecord::read(&member)?.ok_or_else(|| Error::not_running(vm.name.as_str()))?;
    let (dir, top) = (layer::half_made(paths, &key)?, layers::new_name()?);
    let below: Vec<_> = record.layers.iter().map(|layer| member.layer(layer)).collect();
    layer::link(&below, &dir)?;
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
        digest: crate::base::text::hex(&Sha256::digest(format!("{key} {top}"))),
        key,
        parent: plan.parent.map(|parent| parent.0),
        from: plan.from,
        step: plan.step,
        arch: record.spec.arch,
        disk_gib: record.spec.disk_gib,
        layers: layers::shorten(paths.root(), &record.image_path, &dir, chain).await?,
        file_sizes: crate::store::moved::file_sizes(&dir)?,
        image_path: record.image_path,
        image_stamp: record.image_stamp,
        created_at: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
    };
    layer.write(paths)?;
    plan.kernel_of.iter().try_for_each(|of| kernel::share(paths, &of.0, &layer.digest))?;
    kernel::extract(paths, &layer.image_in(&dir, &plan.label), progress).await?;
    layer.commit(paths)
}

/// Describes the image whose last layer has that key, and gives it its name. `None` if the layer was removed.
pub(super) async fn finish(
    paths: &Paths,
    key: &str,
    name: Option<String>,
) -> Result<Option<ImageInfo>> {
    // The lock keeps others from removing the layer until it has its name and the cache is within its budget.
    let _kept = lock::lock(&layer::lock_path(paths, key), || ()).await?;
    let Some(layer) = Layer::find(paths, key) else { return Ok(None) };
    layer::touch_key(paths, key)?;
    if let Some(name) = &name {
        images::check_derived_name(paths, name)?;
        layer::set_name(paths, name, &layer)?;
    }
    snapshot::keep_within_budget(paths, &layer::dir(paths, key))?;
    Ok(Some(layer.describe(paths, &name.unwrap_or_else(|| layer.reference()))))
}
