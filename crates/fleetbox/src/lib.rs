//! fleetbox boots real Linux machines as test fixtures: stock cloud images as VMs, each configured once with
//! cloud-init and driven over SSH. It needs no root and works with or without KVM. When the test ends, or dies by
//! `kill -9`, nothing is left running.
//!
//! ```no_run
//! use fleetbox::Vm;
//!
//! #[fleetbox::test]
//! async fn nginx_answers(vm: Vm) -> fleetbox::Result<()> {
//!     vm.command("apt-get").args(["install", "-y", "nginx"]).sudo().run().await?;
//!     let mut web = vm.connect(80).await?;
//!     // … speak HTTP over `web` …
//!     # drop(web);
//!     Ok(())
//! }
//! # fn main() {}
//! ```
//!
//! Begin with the attribute `#[fleetbox::test]`, [`Vm::builder`] and [`Cluster::builder`]. [`wait`] has conditions to
//! wait for, [`blocking`] the same API without async, [`host::check`] what this host can do. The library never prints,
//! except in [`testing`]; it logs to the crate `log` under the target `fleetbox`. ARCHITECTURE.md has a map of the
//! modules.
//! # What the host needs
//!
//! | need | without it |
//! |---|---|
//! | Linux on x86-64 or aarch64 | the crate does not build |
//! | user namespaces, or root; `/dev/net/tun`, readable and writable | a slower network, on QEMU only ([`NetworkKind::Switch`]) |
//! | `qemu-system-x86_64` or `qemu-system-aarch64`, 7.2 or newer | with KVM, cloud-hypervisor; else [`ErrorKind::BackendUnavailable`] |
//! | `/dev/kvm` on which a guest makes progress | QEMU emulates; a boot takes about a minute |
//! | `mmdebstrap`, `mke2fs` | [`images::build`] fails; everything else works |
//!
//! # Image aliases
//!
//! [`VmBuilder::image`] takes these aliases, or a URL, or a path. Each has a pinned checksum for x86-64 and for aarch64.
//!
//! | alias | release |
//! |---|---|
//! | `debian-11` | bullseye |
//! | `debian-12`, the default | bookworm |
//! | `debian-13` | trixie |
//! | `ubuntu-22.04` | jammy |
//! | `ubuntu-24.04` | noble |
//! | `ubuntu-26.04` | resolute |
//!
//! # What a backend can do
//!
//! [`Backend::capabilities`] returns this table. A call that the backend cannot do fails before any work with
//! [`ErrorKind::Unsupported`].
//!
//! | [`Capabilities`] | cloud-hypervisor | QEMU | vz | what needs it |
//! |---|---|---|---|---|
//! | `pause` | yes | yes | yes | [`Vm::pause`], [`Vm::resume`] |
//! | `balloon` | yes | yes | yes | [`Vm::set_balloon_mib`] |
//! | `clock` | yes | yes | yes | [`Vm::clock_jump`] |
//! | `disk_fill` | yes | yes | yes | [`Vm::fill_disk`] |
//! | `disk_faults` | no | yes | yes | [`Vm::disk`] |
//! | `unplug` | no | yes | no | [`Vm::unplug`] |
//! | `hot_plug` | no | yes | no | [`Vm::attach_nic`], [`Vm::detach_nic`] |
//! | `disk_loss` | no | yes | no | losing what was not flushed at a power cut, by [`VmBuilder::durable`] |
//! | `snapshot` | yes | yes | yes | [`Vm::snapshot`], [`VmBuilder::warm`] |
//! | `disks` | no | yes | no | [`VmBuilder::disk`], [`Vm::attach_disk`], [`Vm::grow_disk_gib`] |
//! | `hardware` | no | yes | no | [`VmBuilder::tpm`], Secure Boot, [`VmBuilder::cpu_model`] and the like |
//! | `debug` | no | yes | no | [`VmBuilder::gdb`], [`Vm::dump_memory`] |
//! | `console` | no | yes | no | [`Console::write`] |
//! | `mounts` | no | yes | no | [`VmBuilder::mount`] |
//!
//! By default fleetbox uses the first of these that works and has what the machine [needs](VmBuilder::needs):
//! cloud-hypervisor on KVM, QEMU on KVM, QEMU's emulation.
//!
//! # Environment variables
//!
//! They are read at each call. An empty variable counts as one that is not set.
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `FLEETBOX_HOME` | `~/.fleetbox` | directory of all state |
//! | `FLEETBOX_BACKEND` | the best that works | `cloud-hypervisor`, `qemu` or `vz` |
//! | `FLEETBOX_NETWORK` | the kernel's, where it can be had | `kernel` or `switch`: what carries the frames of clusters |
//! | `FLEETBOX_EGRESS` | `allow` | `deny` gives no way out to new machines that have no [`Egress`] of their own |
//! | `FLEETBOX_ASLR` | on | `off` boots emulated guests without address space randomization, which is faster |
//! | `FLEETBOX_DATAGRAM_PORTS` | off | gives a switch the sockets of macOS, to test them on Linux |
//! | `FLEETBOX_MOUNT_CACHE` | off | lets guests cache live mounts |
//! | `FLEETBOX_NAMESPACES` | on, where the host allows them | `off` runs holders and monitors without namespaces, which confines monitors less |
//! | `FLEETBOX_QEMU` | the one on `PATH`, else `/usr/libexec/qemu-kvm` | the QEMU to use |
//! | `FLEETBOX_CLOUD_HYPERVISOR` | the one on `PATH`, else the pinned release | the cloud-hypervisor to use |
//! | `FLEETBOX_CLOUD_HYPERVISOR_FIRMWARE` | where packages put it | its firmware, for images without a readable kernel |
//! | `FLEETBOX_REQUIRE` | nothing | tests that cannot run fail instead of being skipped: `qemu` for all, or single features; see [`testing::required`] |
//! | `FLEETBOX_TEST_TIMEOUT` | no limit | time for a test's body: seconds, or `90s`, `1m30s` |
//! | `FLEETBOX_PAUSE` | breakpoints, if there is a terminal | tests stand still until `fleetbox resume`: at each `breakpoint`, and also at their `start` or once they have `failed`; or `no` |
//! | `FLEETBOX_TRACE` | off | `1` makes tests print each command as it begins and ends |
//! | `FLEETBOX_WARM` | off | `1` makes tests prepare their machines and leave out their bodies; `fleetbox warm` sets it |
//! | `FLEETBOX_KEEP` | `no` | `failed` leaves the machines of failed tests running |
//! | `FLEETBOX_BUNDLE_DIR` | `fleetbox` in cargo's target directory | where failed tests leave their bundles |
//! | `FLEETBOX_OFFLINE` | off | on forbids every download |
//! | `FLEETBOX_MIRROR` | none | base URL in place of scheme and host of the catalog's URLs |
//! | `FLEETBOX_GUEST_SILENCE` | 5 minutes | time a guest may stand still before its connections are given up |
//! | `FLEETBOX_IP_WAIT_TIMEOUT` | see [`VmBuilder::timeout`] | time for a guest until it answers: seconds, or `90s`, `1m30s` |
//! | `FLEETBOX_CACHE_GIB` | no limit | size of snapshots and layers together: GiB, or `512M` |
//! | `FLEETBOX_MEMORY_MIB` | what the host has available | memory of all machines together: MiB, or `8G`, or `unlimited` |
//! | `FLEETBOX_MONITOR_CORE` | off | on lets a monitor that crashes write a core file |
//! | `FLEETBOX_MONITOR_FILES` | none | further absolute paths that monitors may read, separated by colons |
//! | `FLEETBOX_HOLDER` | the running executable | the executable that runs as holder |
//! | `FLEETBOX_HELPER` | a signed copy of the running executable | a signed `fleetbox` command that runs as the monitor of `vz` |
//! | `https_proxy`, `http_proxy`, `all_proxy`, `no_proxy` | none | proxies for downloads and image builds, and for guests if the host has no direct way out; uppercase names count, too |
//! | `SSL_CERT_FILE`, `SSL_CERT_DIR` | the host's | certificate authorities that downloads trust |
//!
//! # Exit codes of the command `fleetbox`
//!
//! | code | meaning | [`Blame`] |
//! |---|---|---|
//! | 0 | done | |
//! | 1 | it did not work, for example [`ErrorKind::NotFound`], [`ErrorKind::NotRunning`], [`ErrorKind::Conflict`] | |
//! | 2 | the request was wrong | [`Blame::Request`] |
//! | 3 | the host lacks something | [`Blame::Host`] |
//! | 4 | the guest failed | [`Blame::Guest`] |
//! | 70 | a defect of fleetbox | [`Blame::Internal`] |
//! | 130 | interrupted by Ctrl-C or SIGTERM | |
//!
//! `run`, `runner`, `ssh` and `exec` end with the code of the guest's command, with 128 plus the number of the signal
//! that ended it, or with 255 if it could not be run.

#![cfg_attr(
    not(target_os = "linux"),
    expect(dead_code, reason = "some data is for Linux's network and monitors only")
)]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests start what they test against"))]

mod base;
mod model;
mod sys;
mod store;
mod control;
mod disk;
mod ssh;
mod holder;
mod engine;
mod api;
pub mod testing;
/// A network without machines, for measurements.
#[cfg(feature = "unstable-bench")]
#[doc(hidden)]
pub mod bench {
    pub use crate::holder::net::lab::{LabGuest, NetLab};
}
#[cfg(feature = "unstable-fuzz")]
#[doc(hidden)]
pub mod fuzz;

#[cfg(test)]
mod tables;

pub use api::capture::{Capture, Captured};
pub use api::cluster::{
    Cluster, ClusterBuilder, FaultPlan, FaultPlanBuilder, Link, PlanEvent, PlanKind, PlanOutcome,
    PlanReport, PlanStep, PlannedFault,
};
#[expect(deprecated, reason = "programs of earlier releases use these names")]
pub use api::deprecated::{ChildStderr, ChildStdout, Fault, Image, NetworkFault};
pub use api::derive::ImageRecipe;
pub use api::fault::FaultGuard;
pub use api::health::{Ailment, Finding, HealthMark};
pub use api::host::{Host, list, nested_virt_supported, prune, resolve, snapshots, unusable};
pub use api::snapshot::Snapshot;
pub use api::unusable::Unusable;
pub use api::vm::builder::VmBuilder;
pub use api::vm::info::{DiskInfo, NicInfo, State, VmInfo};
pub use api::vm::{Console, Vm, VmDisk, pass_connection};
pub use api::{blocking, images, wait};
pub use base::error::{Blame, Error, ErrorKind, Result};
pub use base::outcome::boot::{BootCause, BootReport, BootStage, BootUnit};
pub use base::outcome::output::{ExitStatus, Output};
pub use base::progress::{Progress, Stage};
pub use base::timings::Timings;
pub use base::untrusted::console::harmless;
pub use engine::answer::UnusableKind;
pub use model::image::{ImageInfo, ImageState};
pub use model::timeline::{TimelineEntry, TimelineEvent};

pub use control::PROTOCOL;
pub use fleetbox_macros::test;
pub use model::disk::{Bus, Disk};
pub use model::egress::Egress;
pub use model::fault::{FaultInfo, FaultKind};
pub use model::fixture::Fixture;
pub use model::hardware::Firmware;
pub use model::impairment::{Direction, DiskImpairment, Impairment};
pub use model::machine::{Backend, Capabilities, Capability, NetworkKind};
pub use model::mount::LiveMount;
pub use model::nic::{Nic, NicTraffic};
pub use model::spec::{
    Arch, CPUS_MAX, DEFAULT_CPUS, DEFAULT_DISK_GIB, DEFAULT_IMAGE, DEFAULT_MEMORY_MIB,
    DEFAULT_USER, DISK_GIB_MAX, MEMORY_MIB_MAX, MEMORY_MIB_MIN,
};
pub use ssh::{
    Child, ChildOutput, ChildStdin, Command, CopyLimits, CopyReport, LeftOutLink, Signal, Stdio,
    Terminal,
};
pub use sys::user_file::read_user_data;

/// What the default [`Host`] can do. Each requirement is tested by using it, and a failed check names the fix.
pub mod host {
    pub use crate::api::host::check;
    pub use crate::model::check::{Check, Verdict};
}

/// What only the attribute and the command use. It may change in any release.
#[doc(hidden)]
pub mod __private {
    pub use fleetbox_value as value;

    pub use crate::api::vm::console_from;
    pub use crate::base::env::WARM;
    pub use crate::engine::remote::serve::serve_stdio;
    pub use crate::sys::nofollow::append_below;
    pub use crate::sys::user::{as_invoking, open_as_invoking};
    pub use crate::testing::name::MARK;
    pub use crate::testing::setup_call::{SetupArgument, SetupReturn};
}

/// Compiles the README's examples.
#[cfg(doctest)]
#[doc = include_str!(concat!("../", env!("CARGO_PKG_README")))]
struct Readme;
