//! Defines the subcommands and options of `fleetbox image`, which manages the disk images that VMs boot from.

use std::path::PathBuf;

use clap::{Args as ClapArgs, Subcommand, ValueHint};
use clap_complete::engine::ArgValueCompleter;
use fleetbox::{Arch, Egress};

use super::value::{cpus, disk_gib, memory_mib};
use super::{Output, examples};
use crate::complete;

#[derive(Debug, ClapArgs)]
pub(crate) struct Image {
    #[command(subcommand)]
    pub command: ImageCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ImageCommand {
    /// List local images and images available for download
    #[command(visible_alias = "list", after_help = examples::IMAGE_LS)]
    Ls(Output),
    /// Download an image
    #[command(after_help = examples::IMAGE_PULL)]
    Pull {
        /// Image alias or URL; append `#sha256=…` or `#sha512=…` to pin the checksum
        #[arg(add = ArgValueCompleter::new(complete::images))]
        image: String,
        /// Image architecture [default: same as the host]
        #[arg(long)]
        arch: Option<Arch>,
        /// Check the URL for a newer version of a cached image, and download it if found
        #[arg(long)]
        refresh: bool,
    },
    /// Delete images
    #[command(visible_alias = "remove", after_help = examples::IMAGE_RM)]
    Rm {
        /// Images to delete
        #[arg(required = true, value_name = "IMAGE", add = ArgValueCompleter::new(complete::images))]
        images: Vec<String>,
        /// Delete images even if they are in use, and ignore missing ones. VMs based on a deleted image can never start
        /// again, and derived images are deleted too
        #[arg(short, long)]
        force: bool,
    },
    /// Import a disk file as an image
    #[command(after_help = examples::IMAGE_IMPORT)]
    Import {
        /// Raw or qcow2 disk file, optionally compressed with gzip, xz or zstd
        #[arg(value_hint = ValueHint::FilePath)]
        path: PathBuf,
        /// Name for the new image
        alias: String,
        /// Image architecture [default: same as the host]
        #[arg(long)]
        arch: Option<Arch>,
        /// Also read the qcow2 backing files, which must be in the same directory. Only use this with files that you
        /// trust
        #[arg(long)]
        backing: bool,
    },
    /// Build debian-12 or debian-13 from packages, or derive an image from another with `-f`
    #[command(after_help = examples::IMAGE_BUILD)]
    Build(ImageBuild),
}

#[derive(Debug, ClapArgs)]
// A build needs exactly one source: a Debian release or a recipe file.
#[command(group = clap::ArgGroup::new("what").args(["alias", "file"]).required(true))]
pub(crate) struct ImageBuild {
    /// debian-12 or debian-13. The build takes about a minute and temporarily uses 1.5 GiB in /var/tmp or TMPDIR
    pub alias: Option<String>,
    /// Derive an image by running the steps in FILE, one per line, such as `from debian-12`,
    /// `run apt-get install -y nginx`, `copy site /var/www/html` or `env NAME=VALUE`. `#` starts a comment, and a
    /// trailing `\` continues a line. Step results are cached
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub file: Option<PathBuf>,
    /// Name for the new image; required with `--include` [default: the alias, or a generated ID with `-f`]
    #[arg(long = "as", value_name = "NAME")]
    pub name: Option<String>,
    /// Image architecture [default: same as the host]
    #[arg(long)]
    pub arch: Option<Arch>,
    /// Comma-separated extra packages to install
    #[arg(
        long = "include",
        alias = "package",
        value_name = "PACKAGE",
        value_delimiter = ',',
        conflicts_with = "file",
        help_heading = "Without -f"
    )]
    pub packages: Vec<String>,
    /// Download all packages from this Debian mirror [default: the host's APT sources]
    #[arg(long, value_name = "URL", conflicts_with = "file", help_heading = "Without -f")]
    pub mirror: Option<String>,
    /// Number of virtual CPUs for the build VM [default: 2]
    #[arg(long, value_parser = cpus, conflicts_with = "alias", help_heading = "With -f")]
    pub cpus: Option<u32>,
    /// Memory size of the build VM (default unit: MiB) [default: 4G]
    #[arg(long, value_name = "SIZE", value_parser = memory_mib, conflicts_with = "alias", help_heading = "With -f")]
    pub memory: Option<u32>,
    /// Image disk size, which is also the minimum for VMs that use the image (default unit: GiB) [default: 20G]
    #[arg(long, value_name = "SIZE", value_parser = disk_gib, conflicts_with = "alias", help_heading = "With -f")]
    pub disk: Option<u32>,
    /// Restrict the build's outbound traffic: `deny`, or comma-separated destinations to allow (see `net egress`)
    /// [default: allow]
    #[arg(long, value_name = "POLICY", value_parser = super::net::policy, conflicts_with = "alias", help_heading = "With -f")]
    pub egress: Option<Egress>,
}
