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
//! except in [`testing`]; it logs to the crate `log` under the target `fleetbox`.
//!
//! The book, in `docs/src/` of the repository, has the rest: what a host needs (`getting-started.md`), image aliases
//! (`images.md`), what each backend can do (`backends.md`), environment variables (`environment.md`), and machines on
//! another [`Host`] (`hosts.md`).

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
pub use api::host::{
    Host, hardware_nested_virt_supported, list, nested_virt_supported, prune, resolve, snapshots,
    unusable,
};
pub use api::snapshot::Snapshot;
pub use api::unusable::Unusable;
pub use api::vm::builder::VmBuilder;
pub use api::vm::info::{DiskInfo, NicInfo, State, VmInfo};
pub use api::vm::recording::Recording;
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
pub use testing::crash::Marks;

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

    pub use crate::api::health::check::{
        AllowedHealth, HealthCheck, fails_kernel_check, health_report,
    };
    pub use crate::api::vm::builder::fallback::without_fallback;
    pub use crate::api::vm::console_from;
    pub use crate::api::vm::keeper::{keep_connection, share_connection, spawn_attached};
    pub use crate::base::env::{HOST, WARM};
    pub use crate::engine::remote::caller::on_host_notice;
    pub use crate::engine::remote::greeting::{BUILD, ENGINE_PROTOCOL, IMAGE_TAG};
    pub use crate::engine::remote::stdio::{serve_stdio, until_idle};
    pub use crate::ssh::attached::{LocalStreams, hang_up, show_as};
    pub use crate::store::go_tool::go_vms;
    pub use crate::sys::nofollow::append_below;
    pub use crate::sys::process::ignores_hang_up;
    pub use crate::sys::user::{as_invoking, open_as_invoking};
    pub use crate::testing::bundle::keep_console;
    pub use crate::testing::name::MARK;
    pub use crate::testing::setup_call::{SetupArgument, SetupReturn};
}

/// Compiles the README's examples.
#[cfg(doctest)]
#[doc = include_str!(concat!("../", env!("CARGO_PKG_README")))]
struct Readme;
