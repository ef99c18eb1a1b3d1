//! `cargo xtask stand-in`: builds an image that resembles a published cloud image, for hosts that cannot download the
//! real one.
//!
//! A stand-in is made from Debian's packages, with the partitions, boot loader and settings of its model. `rows.json`
//! describes each model. This file passes one description to `build.sh` as environment variables, and the script makes
//! the disk. A *trait* is a peculiarity of a distribution that a function in `traits.sh` reproduces, such as Ubuntu's
//! socket-activated sshd.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Deserialize;

use crate::failure::{Failure, Outcome};
use crate::fs;
use crate::process::{self, print_line};

/// The entries for Debian 12 and 13 follow the recipe of Debian's cloud team (`debian-cloud-images`, variant
/// `genericcloud`). The others only reproduce the traits that matter to fleetbox.
const FACTS_JSON: &str = include_str!("rows.json");
const BUILD_SCRIPT: &str = concat!(include_str!("traits.sh"), include_str!("build.sh"));

/// The facts about one published image.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ImageFacts {
    /// The Debian release to install, such as `bookworm`.
    suite: String,
    /// The packages to install in addition to Debian's required ones. Recommended packages are not installed.
    packages: String,
    /// The last three fields of the fstab lines for the root file system and the EFI system partition.
    root_options: String,
    esp_options: String,
    /// The target of the link `/etc/resolv.conf`.
    resolv_conf: String,
    /// `one-root` or `separate-boot`, on ext4 with GRUB; or `bls`, on btrfs and for UEFI alone.
    layout: String,
    /// The names of functions in `traits.sh`, without `trait_`.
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
    let facts = find_facts(&args.name)?;
    if std::env::consts::ARCH != "x86_64" || !rustix::process::geteuid().is_root() {
        return Err(Failure::new("a stand-in is built by root, on x86-64")
            .hint("run this with sudo, or in a container"));
    }

    let out_dir = root.join("target/stand-in");
    fs::create_dir(&out_dir)?;
    let work_dir = fs::temp_dir_in(&out_dir)?;
    // The script mounts file systems. In a namespace of its own, they disappear with it even if it is killed.
    let mut build = process::command("unshare");
    build.args(["--mount", "bash", "-c", BUILD_SCRIPT]).current_dir(work_dir.path()).envs([
        ("SUITE", &facts.suite),
        ("PACKAGES", &facts.packages),
        ("ROOT_OPTIONS", &facts.root_options),
        ("ESP_OPTIONS", &facts.esp_options),
        ("RESOLV_CONF", &facts.resolv_conf),
        ("LAYOUT", &facts.layout),
        ("TRAITS", &facts.traits),
        ("MIRROR", &args.mirror),
    ]);
    let status = build.status().map_err(Failure::context("cannot run unshare"))?;
    if !status.success() {
        return Err(Failure::new(format!("cannot build the stand-in of {}", args.name)).hint(
            "it needs: apt-get install mmdebstrap fdisk e2fsprogs btrfs-progs dosfstools mtools qemu-utils",
        ));
    }

    let image = out_dir.join(format!("{}.qcow2", args.name));
    fs::rename(&work_dir.path().join("disk.qcow2"), &image)?;
    print_line(&image.display().to_string())?;
    Ok(true)
}

fn find_facts(name: &str) -> Outcome<ImageFacts> {
    let mut facts_by_name: BTreeMap<String, ImageFacts> =
        serde_json::from_str(FACTS_JSON).map_err(Failure::context("cannot read rows.json"))?;
    if let Some(facts) = facts_by_name.remove(name) {
        return Ok(facts);
    }
    let known: Vec<&str> = facts_by_name.keys().map(String::as_str).collect();
    Err(Failure::new(format!("there is no stand-in of {name}"))
        .hint(format!("use one of {}", known.join(", "))))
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
