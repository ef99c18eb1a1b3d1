//! Owns the grammar of `image`. It must not run commands.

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
    /// List the images on this host and those that can be fetched
    #[command(visible_alias = "list", after_help = examples::IMAGE_LS)]
    Ls(Output),
    /// Fetch an image
    #[command(after_help = examples::IMAGE_PULL)]
    Pull {
        /// An alias, or a URL; append `#sha256=…` or `#sha512=…` to pin its content
        #[arg(add = ArgValueCompleter::new(complete::images))]
        image: String,
        /// Architecture [default: the host's]
        #[arg(long)]
        arch: Option<Arch>,
        /// Ask the server of a URL for a newer version of a cached image, and fetch it if there is one
        #[arg(long)]
        refresh: bool,
    },
    /// Delete images
    #[command(visible_alias = "remove", after_help = examples::IMAGE_RM)]
    Rm {
        /// Images to delete
        #[arg(required = true, value_name = "IMAGE", add = ArgValueCompleter::new(complete::images))]
        images: Vec<String>,
        /// Delete an image even if it is in use: machines based on it can never start again, and images derived from
        /// it are deleted too. Ignore images that do not exist
        #[arg(short, long)]
        force: bool,
    },
    /// Add a disk file as an image
    #[command(after_help = examples::IMAGE_IMPORT)]
    Import {
        /// A raw or qcow2 disk, which may be packed with gzip, xz or zstd
        #[arg(value_hint = ValueHint::FilePath)]
        path: PathBuf,
        /// Name of the image
        alias: String,
        /// Architecture [default: the host's]
        #[arg(long)]
        arch: Option<Arch>,
        /// Also read the files that a qcow2 disk is based on, which must be in its directory. Use this only if you
        /// trust whoever made them
        #[arg(long)]
        backing: bool,
    },
    /// Build debian-12 or debian-13 from Debian packages, or with -f an image based on another image
    #[command(after_help = examples::IMAGE_BUILD)]
    Build(ImageBuild),
}

#[derive(Debug, ClapArgs)]
#[command(group = clap::ArgGroup::new("what").args(["alias", "file"]).required(true))]
pub(crate) struct ImageBuild {
    /// debian-12 or debian-13. The build takes about a minute, and 1.5 GiB in /var/tmp or TMPDIR meanwhile
    pub alias: Option<String>,
    /// Build the image from another one by the steps in FILE: lines such as `from debian-12`, `run apt-get install -y
    /// nginx`, `copy site /var/www/html`, `env NAME=VALUE` and `# comments`; `\` at the end of a line continues it. The
    /// results of steps are cached
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub file: Option<PathBuf>,
    /// Name of the image; required with --include [default: the alias; with -f, a number]
    #[arg(long = "as", value_name = "NAME")]
    pub name: Option<String>,
    /// Architecture [default: the host's]
    #[arg(long)]
    pub arch: Option<Arch>,
    /// Also install these packages, separated by commas
    #[arg(
        long = "include",
        alias = "package",
        value_name = "PACKAGE",
        value_delimiter = ',',
        conflicts_with = "file",
        help_heading = "Without -f"
    )]
    pub packages: Vec<String>,
    /// Take all packages from this Debian mirror [default: the host's own sources]
    #[arg(long, value_name = "URL", conflicts_with = "file", help_heading = "Without -f")]
    pub mirror: Option<String>,
    /// Virtual CPUs of the machine that runs the steps [default: 2]
    #[arg(long, value_parser = cpus, conflicts_with = "alias", help_heading = "With -f")]
    pub cpus: Option<u32>,
    /// Memory of the machine that runs the steps; a number alone is MiB [default: 4G]
    #[arg(long, value_name = "SIZE", value_parser = memory_mib, conflicts_with = "alias", help_heading = "With -f")]
    pub memory: Option<u32>,
    /// Size of the image's disk; its machines cannot have a smaller one. A number alone is GiB [default: 20G]
    #[arg(long, value_name = "SIZE", value_parser = disk_gib, conflicts_with = "alias", help_heading = "With -f")]
    pub disk: Option<u32>,
    /// Limit what the steps reach: `deny`, or destinations as in `net egress`, separated by commas [default: allow]
    #[arg(long, value_name = "POLICY", value_parser = super::net::policy, conflicts_with = "alias", help_heading = "With -f")]
    pub egress: Option<Egress>,
}
