//! Defines the options of a new VM, which every command that starts VMs accepts.
//!
//! Most of them have no default here, because the library takes each value as an explicit request, and reports one that
//! an existing VM does not meet. `commands/vm_options.rs` passes them to the library.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args as ClapArgs, ValueHint};
use clap_complete::engine::ArgValueCompleter;
use fleetbox::{Arch, Backend, Capability, Egress, Fixture, Nic, Via};

use super::net::policy;
use super::value::{cpus, disk_gib, fixture, memory_mib, nic, port, slots, time};
use crate::complete;

/// The options of a VM to start.
#[derive(Debug, ClapArgs)]
pub(crate) struct VmOptions {
    /// Image alias, URL or path [default: debian-12]
    #[arg(long, add = ArgValueCompleter::new(complete::images), help_heading = "VM")]
    pub image: Option<String>,
    /// Number of virtual CPUs [default: 2]
    #[arg(long, value_parser = cpus, help_heading = "VM")]
    pub cpus: Option<u32>,
    /// Memory size (default unit: MiB) [default: 4G, or 1G in `test`]
    #[arg(long, value_name = "SIZE", value_parser = memory_mib, help_heading = "VM")]
    pub memory: Option<u32>,
    /// Same as `--memory`, but the default unit is GiB
    #[arg(long, value_name = "SIZE", value_parser = super::value::memory_from_gib, conflicts_with = "memory", help_heading = "VM")]
    pub mem: Option<u32>,
    /// Root disk size (default unit: GiB) [default: 20G]
    #[arg(long, value_name = "SIZE", value_parser = disk_gib, help_heading = "VM")]
    pub disk: Option<u32>,
    /// Guest architecture: `x86_64` or `aarch64` [default: same as the host]
    #[arg(long, help_heading = "VM")]
    pub arch: Option<Arch>,
    /// Mount a read-only copy of a host directory in the guest; append `:modes` to preserve permission bits
    /// (repeatable)
    #[arg(long, value_name = "HOST:GUEST", value_parser = fixture, value_hint = ValueHint::DirPath,
          help_heading = "VM")]
    pub fixture: Vec<Fixture>,
    /// Enable KVM inside the guest. Without this option, it may or may not be available
    #[arg(long, help_heading = "VM")]
    pub nested: bool,
    /// Expose a host loopback port to the guest at host.fleetbox.internal (repeatable)
    #[arg(long, value_name = "PORT", value_parser = port, help_heading = "Network")]
    pub host_port: Vec<u16>,
    /// Restrict traffic leaving the cluster, including during boot: `deny`, or comma-separated destinations to allow
    /// (see `net egress`) [default: allow]
    #[arg(long, value_name = "POLICY", value_parser = policy, help_heading = "Network")]
    pub egress: Option<Egress>,
    /// Add a NIC on an extra network, as `NETWORK[:OPTION,…]` (repeatable). Options: bare (no address), mtu=BYTES,
    /// mac=ADDRESS
    #[arg(long, value_name = "NETWORK", value_parser = nic, help_heading = "Network")]
    pub nic: Vec<Nic>,
    /// Reserve slots for hot-plugging NICs with `net attach`
    #[arg(long, value_name = "N", value_parser = slots, help_heading = "Network")]
    pub nic_slots: Option<u8>,
    /// MTU of the guest's first NIC [default: 1500]
    #[arg(long, value_name = "BYTES", help_heading = "Network")]
    pub mtu: Option<u32>,
    /// Add the certificates in this PEM file to the guest's trust store (repeatable)
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, help_heading = "Network")]
    pub ca_certificate: Vec<PathBuf>,
    /// HTTP proxy for the guest's package manager and commands, as `http://host:port` [default: none]
    #[arg(long, value_name = "URL", help_heading = "Network")]
    pub proxy: Option<String>,
    /// Let the guest send from MAC and IPv4 addresses other than its own, also in ARP, as routers and VRRP do
    #[arg(long, help_heading = "Network")]
    pub allow_foreign_senders: bool,
    /// Backend: cloud-hypervisor, qemu or vz [default: the first that works on this host]
    #[arg(long, help_heading = "Startup")]
    pub backend: Option<Backend>,
    /// Comma-separated capabilities that the backend must support: `disk_faults`, `disk_loss`, `hot_plug`, `snapshot`,
    /// `disks`, `hardware`, `debug`, `console` or `mounts`
    #[arg(long, value_name = "CAPABILITIES", value_delimiter = ',', help_heading = "Startup")]
    pub needs: Vec<Capability>,
    /// How long to wait for the guest to become ready
    #[arg(long, value_name = "TIME", value_parser = time, help_heading = "Startup")]
    pub timeout: Option<Duration>,
    /// How commands and copies reach the guest: `ssh`, or `agent`, which works without the guest's network, sshd or
    /// sudo [default: `FLEETBOX_VIA`, or ssh]
    #[arg(long, value_name = "WAY", help_heading = "Startup")]
    pub via: Option<Via>,
    /// Leave out the guest agent. Health checks, waits and snapshots then need SSH and sudo
    #[arg(long, help_heading = "Startup")]
    pub no_agent: bool,
    #[command(flatten)]
    pub container: super::container::ContainerOptions,
    #[command(flatten)]
    pub additions: super::additions::Additions,
}
