//! Owns keeping a chain of layers short enough for every VMM, by merging its upper layers into one. It must not
//! change a layer: others have links to it.

use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use super::disk;
use crate::base::error::{Error, Result};
use crate::base::work::{self, Cancel};
use crate::disk::qcow2::{DiskChain, WritableChain};
use crate::store::optional;
use crate::sys::{nofollow, random};

/// cloud-hypervisor opens ten qcow2 files above an image (`MAX_NESTING_DEPTH`), and one is the VM's own disk.
const LAYERS_MAX: usize = 9;
/// The lowest layers are not merged: they are those of images and golden snapshots, which are large and shared.
const LAYERS_KEPT: usize = 4;
const CHUNK_BYTES_MAX: u64 = 64 << 10;

/// The name of a new layer.
pub(crate) fn new_name() -> Result<String> {
    Ok(format!("layer-{}.qcow2", random::hex::<8>()?))
}

/// Returns layers that make the same disk on `image`, and are few enough. They are files in `dir`, the topmost first.
/// Those that were merged are removed from there. `root` is the state directory.
pub(crate) async fn shorten(
    root: &Path,
    image: &Path,
    dir: &Path,
    layers: Vec<String>,
) -> Result<Vec<String>> {
    // The layers of a VM without an image are no disks.
    if layers.len() <= LAYERS_MAX || image.as_os_str().is_empty() {
        return Ok(layers);
    }
    let (root, image, dir) = (root.to_owned(), image.to_owned(), dir.to_owned());
    work::run("merge layers", move |cancel| {
        let (upper, kept) = layers.split_at(layers.len() - LAYERS_KEPT);
        let short: Vec<String> = std::iter::once(new_name()?).chain(kept.iter().cloned()).collect();
        let open = |names: &[String]| {
            let files: Vec<PathBuf> = names.iter().map(|name| dir.join(name)).collect();
            DiskChain::open(&root, &image, &files)
        };
        let (long, merged) = (open(&layers)?, dir.join(&short[0]));
        disk::create_overlay_on_layer(&merged, &kept[0], long.length_bytes())?;
        merge(&long, upper.len(), open(&short)?, &merged, cancel)?;
        upper.iter().try_for_each(|name| optional::remove_file(&dir.join(name)))?;
        Ok(short)
    })
    .await
}

/// Writes what the `upper` layers of `long` change into `merged`, the empty topmost layer of `short`.
fn merge(
    long: &DiskChain,
    upper: usize,
    short: DiskChain,
    merged: &Path,
    cancel: &Cancel,
) -> Result<()> {
    let io = |e| Error::io("write", merged, e);
    let file = nofollow::open_file(merged, OFlags::RDWR).map_err(io)?;
    // Nothing names the file before it is whole, so one sync at the end is enough.
    let mut short = WritableChain::new(short, file.try_clone().map_err(io)?, false).map_err(io)?;
    let (mut wanted, mut there) =
        (vec![0; CHUNK_BYTES_MAX as usize], vec![0; CHUNK_BYTES_MAX as usize]);
    let mut at = 0;
    while at < long.length_bytes() {
        cancel.check()?;
        let (is_changed, length) = long.is_in_upper(upper, at)?;
        let mut length = length.min(long.length_bytes() - at);
        if is_changed {
            length = length.min(CHUNK_BYTES_MAX);
            let (wanted, there) = (&mut wanted[..length as usize], &mut there[..length as usize]);
            long.read(wanted, at)?;
            short.read_at(there, at).map_err(io)?;
            // A guest that trims its free space marks gigabytes as zeros, which they are already.
            if wanted != there {
                short.write_at(wanted, at).map_err(io)?;
            }
        }
        at += length;
    }
    file.sync_all().map_err(io)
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
        let (dir, image) = (dir.path(), dir.path().join("image.raw"));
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
