//! Owns the grammar of the options of a new machine. It must not run commands.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args as ClapArgs, ValueHint};
use clap_complete::engine::ArgValueCompleter;
use fleetbox::{Arch, Backend, Capability, Egress, Fixture, Nic};

use super::net::policy;
use super::value::{cpus, disk_gib, fixture, memory_mib, nic, port, slots, time};
use crate::complete;

/// The options of a machine to start.
#[derive(Debug, ClapArgs)]
pub(crate) struct Machine {
    /// Image: an alias, a URL or a path [default: debian-12]
    #[arg(long, add = ArgValueCompleter::new(complete::images), help_heading = "Machine")]
    pub image: Option<String>,
    /// Virtual CPUs [default: 2]
    #[arg(long, value_parser = cpus, help_heading = "Machine")]
    pub cpus: Option<u32>,
    /// Memory; a number alone is MiB [default: 4G]
    #[arg(long, value_name = "SIZE", value_parser = memory_mib, help_heading = "Machine")]
    pub memory: Option<u32>,
    /// The same as --memory, but the default unit is GiB
    #[arg(long, value_name = "SIZE", value_parser = super::value::memory_from_gib, conflicts_with = "memory", help_heading = "Machine")]
    pub mem: Option<u32>,
    /// Size of the disk; a number alone is GiB [default: 20G]
    #[arg(long, value_name = "SIZE", value_parser = disk_gib, help_heading = "Machine")]
    pub disk: Option<u32>,
    /// Architecture of the guest: `x86_64` or `aarch64` [default: the host's]
    #[arg(long, help_heading = "Machine")]
    pub arch: Option<Arch>,
    /// Mount a directory of this host in the guest, read-only: HOST:GUEST, or HOST:GUEST:modes to keep permission
    /// bits (repeatable)
    #[arg(long, value_name = "HOST:GUEST", value_parser = fixture, value_hint = ValueHint::DirPath,
          help_heading = "Machine")]
    pub fixture: Vec<Fixture>,
    /// Enable KVM inside the guest. Without this option it may or may not be available
    #[arg(long, help_heading = "Machine")]
    pub nested: bool,
    /// Let the guest reach a port of this host's loopback, at host.fleetbox.internal (repeatable)
    #[arg(long, value_name = "PORT", value_parser = port, help_heading = "Network")]
    pub host_port: Vec<u16>,
    /// Limit what the guest reaches outside its cluster, from the start of its boot: `deny`, or destinations as in `net
    /// egress`, separated by commas [default: allow]
    #[arg(long, value_name = "POLICY", value_parser = policy, help_heading = "Network")]
    pub egress: Option<Egress>,
    /// Add a network card on a further network of the cluster: NETWORK[:OPTION,…]; the options are bare (no
    /// address), mtu=BYTES and mac=ADDRESS (repeatable)
    #[arg(long, value_name = "NETWORK", value_parser = nic, help_heading = "Network")]
    pub nic: Vec<Nic>,
    /// Give the machine slots for network cards that `net attach` attaches while it runs
    #[arg(long, value_name = "N", value_parser = slots, help_heading = "Network")]
    pub nic_slots: Option<u8>,
    /// Size of the largest packet that the guest sends by its first network card, in bytes [default: 1500]
    #[arg(long, value_name = "BYTES", help_heading = "Network")]
    pub mtu: Option<u32>,
    /// Let the guest trust the certificates in this file, in PEM form, too (repeatable)
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, help_heading = "Network")]
    pub ca_certificate: Vec<PathBuf>,
    /// HTTP proxy of the guest's package manager and commands, as http://host:port [default: none]
    #[arg(long, value_name = "URL", help_heading = "Network")]
    pub proxy: Option<String>,
    /// Let the guest send frames with MAC, IPv4 and ARP addresses that are not its own, as routers and VRRP do
    #[arg(long, help_heading = "Network")]
    pub allow_foreign_senders: bool,
    /// Backend: cloud-hypervisor, qemu or vz [default: the first that works on this host]
    #[arg(long, help_heading = "Start")]
    pub backend: Option<Backend>,
    /// Choose a backend with these capabilities, separated by commas: `disk_faults`, `disk_loss`,
    /// `hot_plug`, `snapshot`, `disks`, `hardware`, `debug`, `console` or `mounts`
    #[arg(long, value_name = "CAPABILITIES", value_delimiter = ',', help_heading = "Start")]
    pub needs: Vec<Capability>,
    /// Give up if the guest is not ready after this time
    #[arg(long, value_name = "TIME", value_parser = time, help_heading = "Start")]
    pub timeout: Option<Duration>,
    #[command(flatten)]
    pub additions: super::additions::Additions,
}
