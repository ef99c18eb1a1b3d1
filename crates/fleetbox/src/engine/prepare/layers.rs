//! Keeps a root disk's chain of qcow2 layers short enough for every VMM, by merging the upper layers into one.
//!
//! A *layer* is a read-only overlay between the raw image and a VM's own disk. Each snapshot or image build adds one,
//! but cloud-hypervisor limits the length of a chain. Other directories have hard links to the existing layers, so a
//! merge always writes a new file and never changes a layer. Chains are merged on every backend, because an image that
//! is built with one must work with all of them.

use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use super::disk;
use crate::base::error::{Error, Result};
use crate::base::work::{self, Cancel};
use crate::disk::qcow2::{DiskChain, WritableChain};
use crate::store::optional;
use crate::sys::{nofollow, random};

/// cloud-hypervisor opens at most ten qcow2 files above an image (`MAX_NESTING_DEPTH`), and one is the VM's own disk.
const LAYERS_MAX: usize = 9;
/// How many of the lowest layers are never merged. They belong to derived images and golden snapshots, so they are
/// large and widely shared.
const LAYERS_KEPT: usize = 4;
const CHUNK_BYTES_MAX: u64 = 64 << 10;

/// Generates a random file name for a new layer.
pub(crate) fn new_name() -> Result<String> {
    Ok(format!("layer-{}.qcow2", random::hex::<8>()?))
}

/// Returns a chain with the same content as `layers`, but no more than [`LAYERS_MAX`] files.
///
/// Both chains are lists of file names in `dir`, topmost first, on top of the raw `image`. The merged layers are
/// removed from `dir`.
pub(crate) async fn shorten(
    state_dir: &Path,
    image: &Path,
    dir: &Path,
    layers: Vec<String>,
) -> Result<Vec<String>> {
    // The fake backend has no image, and its layers are not qcow2 files.
    if layers.len() <= LAYERS_MAX || image.as_os_str().is_empty() {
        return Ok(layers);
    }

    let state_dir = state_dir.to_owned();
    let image = image.to_owned();
    let dir = dir.to_owned();
    work::run("merge layers", move |cancel| {
        let open_chain = |names: &[String]| {
            let files: Vec<PathBuf> = names.iter().map(|name| dir.join(name)).collect();
            DiskChain::open(&state_dir, &image, &files)
        };
        // Merging all upper layers, not just the excess, leaves room for several more snapshots before the next merge.
        let (upper, kept) = layers.split_at(layers.len() - LAYERS_KEPT);
        let merged_name = new_name()?;
        let merged_path = dir.join(&merged_name);
        let mut new_layers = vec![merged_name];
        new_layers.extend_from_slice(kept);

        let old_chain = open_chain(&layers)?;
        // The merged layer starts out empty, so the new chain reads like the kept layers until `merge` fills it.
        disk::create_overlay_on_layer(&merged_path, &kept[0], old_chain.length_bytes())?;
        merge(&old_chain, upper.len(), open_chain(&new_layers)?, &merged_path, cancel)?;

        for name in upper {
            optional::remove_file(&dir.join(name))?;
        }
        Ok(new_layers)
    })
    .await
}

/// Copies the changes in the top `upper_count` layers of `old_chain` into `merged_path`, which is the empty topmost
/// layer of `new_chain`.
fn merge(
    old_chain: &DiskChain,
    upper_count: usize,
    new_chain: DiskChain,
    merged_path: &Path,
    cancel: &Cancel,
) -> Result<()> {
    let write_error = |e| Error::io("write", merged_path, e);
    let file = nofollow::open_file(merged_path, OFlags::RDWR).map_err(write_error)?;
    let chain_file = file.try_clone().map_err(write_error)?;
    // Nothing refers to the file until it is complete, so the chain need not sync. One sync at the end is enough.
    let mut new_chain = WritableChain::new(new_chain, chain_file, false).map_err(write_error)?;

    let mut old_buffer = vec![0; CHUNK_BYTES_MAX as usize];
    let mut new_buffer = vec![0; CHUNK_BYTES_MAX as usize];
    let mut offset = 0;
    while offset < old_chain.length_bytes() {
        cancel.check()?;
        // Both chains share their lower layers, so a range that no upper layer covers is skipped without reading it.
        let (is_mapped_in_top, range_bytes) = old_chain.is_mapped_in_top(upper_count, offset)?;
        let range_bytes = range_bytes.min(old_chain.length_bytes() - offset);
        if !is_mapped_in_top {
            offset += range_bytes;
            continue;
        }

        let chunk_bytes = range_bytes.min(CHUNK_BYTES_MAX);
        let wanted = &mut old_buffer[..chunk_bytes as usize];
        let current = &mut new_buffer[..chunk_bytes as usize];
        old_chain.read(wanted, offset)?;
        new_chain.read_at(current, offset).map_err(write_error)?;
        // Only real differences are written. A guest that trims its free space marks gigabytes as zeros in an upper
        // layer, although they already read as zeros below it.
        if wanted != current {
            new_chain.write_at(wanted, offset).map_err(write_error)?;
        }
        offset += chunk_bytes;
    }
    file.sync_all().map_err(write_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[expect(clippy::disallowed_methods, reason = "QEMU's tools write and read the layers")]
    fn run(dir: &Path, program: &str, args: &[&str]) -> Option<bool> {
        let output = std::process::Command::new(program).args(args).current_dir(dir).output();
        output.ok().map(|output| output.status.success())
    }

    #[tokio::test]
    async fn a_long_chain_becomes_a_short_one_with_the_same_disk() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let image = dir.join("image.raw");
        if run(dir, "qemu-io", &["--version"]).is_none() {
            return crate::base::skip::missing("qemu-io");
        }
        std::fs::write(&image, vec![0xee; 4 << 20]).unwrap();
        let mut layers: Vec<String> = Vec::new();
        for number in 1..=12_u64 {
            let name = format!("layer-{number}.qcow2");
            // The disk grows on the way.
            let size_bytes = if number < 8 { 1 << 30 } else { 2 << 30 };
            match layers.first() {
                Some(below) => disk::create_overlay_on_layer(&dir.join(&name), below, size_bytes),
                None => disk::create_overlay(&dir.join(&name), &image, size_bytes),
            }
            .unwrap();
            let changes = [
                format!("write -P {number} {} 100k", number * 70_000),
                format!("write -P {number} {} 4k", size_bytes - number * 4096),
                format!("write -z {} 64k", (12 + 3 * (number % 6)) << 16),
                format!("write -c -P {number} {} 64k", (40 + number) << 16),
                "write -z 512M 32M".to_owned(),
            ];
            let args: Vec<&str> =
                changes.iter().flat_map(|it| ["-c", it]).chain([&*name]).collect();
            assert_eq!(run(dir, "qemu-io", &args), Some(true), "{args:?}");
            layers.insert(0, name);
            if layers.len() <= LAYERS_MAX {
                assert_eq!(shorten(dir, &image, dir, layers.clone()).await.unwrap(), layers);
            }
        }
        let copy = dir.join("copy");
        std::fs::create_dir(&copy).unwrap();
        for name in &layers {
            std::fs::hard_link(dir.join(name), copy.join(name)).unwrap();
        }
        let short = shorten(dir, &image, &copy, layers.clone()).await.unwrap();
        assert_eq!(short[1..], layers[8..]);
        assert_eq!(std::fs::read_dir(&copy).unwrap().count(), short.len());
        let merged = format!("copy/{}", short[0]);
        assert_eq!(run(dir, "qemu-img", &["compare", &layers[0], &merged]), Some(true));
        assert_eq!(run(dir, "qemu-img", &["check", &merged]), Some(true));
        assert!(dir.join(merged).metadata().unwrap().len() < 8 << 20, "zeros were written");
    }
}
