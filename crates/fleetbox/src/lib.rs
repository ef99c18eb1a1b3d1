//! Real Linux VMs as test fixtures.
//!
//! Use fleetbox to test software that needs more than a container offers: its own kernel, systemd, real block devices,
//! reboots, power cuts or network partitions. It boots stock cloud images, configures them with cloud-init and controls
//! them over SSH. It does not need root and works with or without KVM. Nothing is left running after a test, even if the
//! test is killed with `kill -9`.
//!
//! # A first test
//!
//! Add [`#[fleetbox::test]`](macro@crate::test) to a function that takes a [`Vm`], then run `cargo test`:
//!
//! ```no_run
//! use fleetbox::Vm;
//!
//! #[fleetbox::test(memory_mib = 1024)]
//! async fn synced_data_survives_a_power_cut(vm: Vm) -> fleetbox::Result<()> {
//!     vm.ssh("echo hello > greeting && sync").await?;
//!     vm.power_cut().await?;
//!     vm.power_on().await?;
//!     assert_eq!(vm.ssh("cat greeting").await?, "hello");
//!     Ok(())
//! }
//! # fn main() {}
//! ```
//!
//! To check that your host can run VMs, run `fleetbox doctor` or call [`host::check`].
//!
//! # Where to start
//!
//! | Task | API |
//! |---|---|
//! | Write tests and share their setup | [`macro@crate::test`], [`testing::Test`], [`testing::Setup`] |
//! | Configure and start VMs | [`Vm`], [`VmBuilder`] |
//! | Run commands | [`Vm::ssh`], [`Command`], [`Console`] |
//! | Copy files | [`Vm::copy_to`], [`Vm::copy_from`], [`Fixture`] |
//! | Connect to a service in the guest | [`Vm::connect`], [`Vm::forward`] |
//! | Wait for a unit, port, file or log line | [`Vm::wait`], [`wait`] |
//! | Run a cluster on a private network | [`Cluster`], [`ClusterBuilder`] |
//! | Run a container or a Compose file | [`VmBuilder::container`], [`Container`], [`Compose`] |
//! | Take snapshots and fork them | [`Snapshot`], [`Vm::revert`], [`VmBuilder::warm`] |
//! | Download or build images | [`images`], [`ImageRecipe`] |
//! | Boot a custom kernel | [`VmBuilder::kernel`], [`VmBuilder::lean`] |
//! | Check guest health | [`Vm::health`], [`Finding`] |
//! | Run VMs on remote hosts or Kubernetes | [`Host`], [`Host::connect`] |
//! | Use fleetbox without async | [`blocking`] |
//!
//! # Fault injection and crash consistency
//!
//! | Task | API |
//! |---|---|
//! | Break or slow down the network | [`Cluster::partition`], [`Link`], [`FaultGuard`] |
//! | Make a disk slow, faulty or full | [`VmDisk`], [`Vm::fill_disk`] |
//! | Cut the power, pause a VM or move its clock | [`Vm::power_cut`], [`Vm::pause`], [`Vm::clock_jump`] |
//! | Run a repeatable schedule of faults | [`FaultPlan`], [`Cluster::run_plan`] |
//! | Search for a fault plan that breaks your system | [`testing::FaultTest`], [`testing::FaultSearch`] |
//! | Test crash consistency and find a missing `fsync` | [`testing::CrashTest`], [`VmBuilder::durable`] |
//!
//! # Errors and logging
//!
//! fleetbox uses a single [`Error`] type. Match on its [`ErrorKind`] to handle specific failures, or use
//! [`ErrorKind::blame`] to classify them. [`Error::report`] formats an error with its causes and hint. Where these docs
//! say that something is checked *up front*, the call fails before doing any work.
//!
//! Some errors mention the *holder*, the background process that runs a cluster's VMs and network.
//!
//! The library never prints, except in [`testing`]. It logs through the `log` crate with the target `fleetbox`.
//!
//! # Cargo features
//!
//! No features are needed, and none are enabled by default. `unstable-fake`, `unstable-bench` and `unstable-fuzz` exist
//! for fleetbox's own tests, benchmarks and fuzzing, and are not covered by semver.
//!
//! # Further reading
//!
//! The book, in the repository's `docs/src/` directory, contains tutorials and a glossary. It also covers host
//! requirements (`getting-started.md`), image aliases (`images.md`), backend capabilities (`backends.md`), environment
//! variables (`environment.md`) and remote hosts (`hosts.md`).

#![cfg_attr(
    not(target_os = "linux"),
    expect(dead_code, reason = "some data is only used by Linux's network and VMMs")
)]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests start what they test against"))]

mod base;
mod model;
mod sys;
mod store;
mod container;
mod control;
mod disk;
mod ssh;
mod guest;
mod holder;
mod engine;
mod api;
pub mod testing;
#[cfg(feature = "unstable-fuzz")]
#[doc(hidden)]
pub mod fuzz;

#[cfg(test)]
mod tables;

pub use api::capture::{Capture, Captured};
pub use api::cluster::{
    Cluster, ClusterBuilder, EndCondition, FaultPlan, FaultPlanBuilder, FlushCut, Link, PlanEvent,
    PlanKind, PlanOutcome, PlanReport, PlanStep, PlannedFault,
};
#[expect(deprecated, reason = "programs of earlier releases use these names")]
pub use api::deprecated::{ChildStderr, ChildStdout, Fault, Image, NetworkFault};
pub use api::derive::ImageRecipe;
pub use api::fault::FaultGuard;
pub use api::health::{Ailment, Finding, HealthMark};
pub use api::host::Host;
pub use api::inventory::{
    hardware_nested_virt_supported, list, nested_virt_supported, prune, resolve, snapshots,
    unusable,
};
pub use api::snapshot::Snapshot;
pub use api::unusable::Unusable;
pub use api::vm::builder::VmBuilder;
pub use api::vm::container::VmContainer;
pub use api::vm::damage::{DamageKind, DamagedFile, FileDamage, PreparedDamage};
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
pub use container::{Compose, Container, PublishedPort};
pub use engine::answer::UnusableKind;
pub use model::image::{ImageInfo, ImageState};
pub use model::timeline::{TimelineEntry, TimelineEvent};
pub use testing::crash::Marks;

pub use control::PROTOCOL;
pub use fleetbox_macros::test;
pub use model::agent::Via;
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

/// Check whether the default [`Host`] can run VMs. Each check tries a requirement and, if it fails, suggests a fix.
pub mod host {
    pub use crate::container::doctor::check;
    pub use crate::model::check::{Check, Verdict};
}

/// Items that only `#[fleetbox::test]` and the CLI use. They may change in any release.
#[doc(hidden)]
pub mod __private {
    pub use fleetbox_value as value;

    pub use crate::api::health::check::{
        AllowedHealth, HealthCheck, HealthProblems, fails_kernel_check, health_problems,
        health_report,
    };
    pub use crate::api::health::hang::{blocked_tasks, program_stacks};
    #[cfg(feature = "unstable-bench")]
    pub use crate::api::health::is_known_heading;
    pub use crate::api::inputs::shell::{ShellScript, ShellWord, SimpleCommand, parse_shell};
    pub use crate::api::inputs::{
        InputExtent, InputPath, InputRecorder, SetupEnvironment, SetupInput, SetupRead,
        TestSources, note_test_run,
    };
    pub use crate::api::setup_cache::{setup_inputs, setup_snapshot_prefix};
    pub use crate::api::vm::builder::fallback::without_fallback;
    pub use crate::api::vm::copy::{copy_in, copy_out};
    pub use crate::api::vm::keeper::via_of;
    pub use crate::api::vm::keeper::{
        keep_connection, reuse_connection, share_connection, spawn_attached,
    };
    pub use crate::api::vm::programs::{file_relay, guest_script, root_script, script_code};
    pub use crate::api::vm::{console_from, console_so_far};
    pub use crate::base::env::{HOME, HOST, STRICT, VIA, WARM, is_strict, variables};
    pub use crate::engine::ci_cache::{CiCache, ci_cache};
    pub use crate::engine::doctor::unmet;
    pub use crate::engine::remote::caller::on_host_notice;
    pub use crate::engine::remote::greeting::{BUILD, ENGINE_PROTOCOL, IMAGE_TAG};
    pub use crate::engine::remote::stdio::{serve_stdio, until_idle};
    pub use crate::guest::cli::{
        CHANGED_PATH, COLLECT_FILE, DOCTOR_SERVICE, ENTER_NAMESPACE, FIND_PROPOSALS,
        MAKE_DIRECTORIES, SHARE_STREAMS,
    };
    pub use crate::model::spec::label_of;
    pub use crate::ssh::attached::{LocalStreams, as_container_user, hang_up, show_as};
    pub use crate::ssh::copy::{CopyPlacement, GuestUser};
    pub use crate::ssh::lockout::AGENT_HINT;
    pub use crate::ssh::quote::shell_bytes;
    pub use crate::store::go_tool::go_vms;
    pub use crate::sys::fd::path_of;
    pub use crate::sys::nofollow::append_below;
    pub use crate::sys::process::ignores_hang_up;
    pub use crate::sys::user::{as_invoking, open_as_invoking};
    pub use crate::testing::bundle::keep_console;
    pub use crate::testing::external::{
        CallOutput, CallRow, FailureText, TestVerdict, new_error, run_external, state_dir,
    };
    pub use crate::testing::name::MARK;
    pub use crate::testing::parts::{PartRequest, PartSender, run_in_parts};
    #[cfg(feature = "unstable-bench")]
    pub use crate::testing::search::check::set::time_set_check;
    pub use crate::testing::search::fault_test::run_fault_test;
    pub use crate::testing::setup_call::{SetupArgument, SetupReturn};
}

/// Compiles the README's examples.
#[cfg(doctest)]
#[doc = include_str!(concat!("../", env!("CARGO_PKG_README")))]
struct Readme;
