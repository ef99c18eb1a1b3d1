//! Owns stand-ins: images that are built from Debian's packages, and have the packages, partitions, boot loader and
//! settings of a published one. They stand in for it where it cannot be fetched. This file must not know how a disk is
//! made; `build.sh` does.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Deserialize;

use crate::failure::{Failure, Outcome};
use crate::process::{self, print_line};

/// The rows of Debian 12 and 13 are facts from the recipe of Debian's cloud team (`debian-cloud-images`, variant
/// `genericcloud`). The others have only the traits of their models that fleetbox depends on.
const ROWS: &str = include_str!("rows.json");
const BUILD: &str = concat!(include_str!("traits.sh"), include_str!("build.sh"));

/// The facts about one published image.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ImageFacts {
    suite: String,
    /// The packages besides the required ones. What they only recommend is not installed.
    packages: String,
    /// The last fields of the lines in fstab.
    root_options: String,
    esp_options: String,
    /// The target of the link `/etc/resolv.conf`.
    resolv_conf: String,
    /// `one-root` or `separate-boot`, on ext4 with GRUB; or `bls`, on btrfs and for UEFI alone.
    layout: String,
    /// Names from `traits.sh`.
    traits: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// debian-11, debian-12, debian-13, debian-sid, fedora-like or ubuntu-like
    name: String,
    /// The Debian mirror to take packages from
    #[arg(long, value_name = "URL", default_value = "http://deb.debian.org/debian")]
    mirror: String,
}

/// Builds `target/stand-in/NAME.qcow2`, and prints its path.
pub(crate) fn run(root: &Path, args: &Args) -> Outcome<bool> {
    let row = find_facts(&args.name)?;
    if std::env::consts::ARCH != "x86_64" || !rustix::process::geteuid().is_root() {
        return Err(Failure::new("a stand-in is built by root, on x86-64")
            .hint("run this with sudo, or in a container"));
    }
    let dir = root.join("target/stand-in");
    std::fs::create_dir_all(&dir).map_err(Failure::io("make", &dir))?;
    let work = tempfile::tempdir_in(&dir).map_err(Failure::io("make a directory in", &dir))?;
    // Its mounts end with their namespace, also if the build is killed.
    let mut build = process::command("unshare");
    build.args(["--mount", "bash", "-c", BUILD]).current_dir(work.path()).envs([
        ("SUITE", &row.suite),
        ("PACKAGES", &row.packages),
        ("ROOT_OPTIONS", &row.root_options),
        ("ESP_OPTIONS", &row.esp_options),
        ("RESOLV_CONF", &row.resolv_conf),
        ("LAYOUT", &row.layout),
        ("TRAITS", &row.traits),
        ("MIRROR", &args.mirror),
    ]);
    if !build.status().map_err(Failure::context("cannot run unshare"))?.success() {
        return Err(Failure::new(format!("cannot build the stand-in of {}", args.name)).hint(
            "it needs: apt-get install mmdebstrap fdisk e2fsprogs btrfs-progs dosfstools mtools qemu-utils",
        ));
    }
    let image = dir.join(format!("{}.qcow2", args.name));
    std::fs::rename(work.path().join("disk.qcow2"), &image).map_err(Failure::io("make", &image))?;
    print_line(&image.display().to_string()).map(|()| true)
}

fn find_facts(name: &str) -> Outcome<ImageFacts> {
    let mut rows: BTreeMap<String, ImageFacts> =
        serde_json::from_str(ROWS).map_err(Failure::context("cannot read rows.json"))?;
    rows.remove(name).ok_or_else(|| {
        let known: Vec<&str> = rows.keys().map(String::as_str).collect();
        Failure::new(format!("there is no stand-in of {name}"))
            .hint(format!("use one of {}", known.join(", ")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_image_has_a_row_and_an_unknown_one_is_told() {
        assert_eq!(find_facts("debian-12").unwrap().suite, "bookworm");
        assert!(find_facts("debian-99").unwrap_err().to_string().contains("debian-12, debian-13"));
    }
}
