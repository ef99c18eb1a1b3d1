//! Tests the built CLI with real processes and holders, and checks what they leave behind. Most tests use the fake
//! backend, where a VM starts in milliseconds; `real` boots real VMs. The tests inspect processes in Linux-specific
//! ways.
#![cfg(target_os = "linux")]
#![expect(
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "tests start processes, wait for other processes, and say why they were skipped"
)]
#![cfg_attr(
    not(feature = "unstable-fake"),
    expect(dead_code, reason = "without the fake backend few tests are left")
)]

mod brought;
#[cfg(feature = "unstable-fake")]
mod cluster;
#[cfg(feature = "unstable-fake")]
mod commands;
#[cfg(feature = "unstable-fake")]
mod copies;
#[cfg(feature = "unstable-fake")]
mod containers;
mod crash;
#[cfg(feature = "unstable-fake")]
mod derived;
#[cfg(feature = "unstable-fake")]
mod exec;
mod fault;
#[cfg(feature = "unstable-fake")]
mod fault_test;
#[cfg(all(feature = "unstable-fake", target_os = "linux"))]
mod fault_test_load;
#[cfg(feature = "unstable-fake")]
mod fixture;
mod guest;
mod health;
mod help;
mod home;
mod host;
mod image;
mod input;
mod journeys;
mod like_local;
mod kept;
#[cfg(feature = "unstable-fake")]
mod kill;
#[cfg(feature = "unstable-fake")]
mod life;
#[cfg(feature = "unstable-fake")]
mod memory;
mod vmms;
#[cfg(feature = "unstable-fake")]
mod net;
#[cfg(feature = "unstable-fake")]
mod openssh;
#[cfg(feature = "unstable-fake")]
mod peers;
#[cfg(feature = "unstable-fake")]
mod plan;
mod process;
mod real;
#[cfg(feature = "unstable-fake")]
mod records;
#[cfg(feature = "unstable-fake")]
mod releases;
mod remote;
#[cfg(feature = "unstable-fake")]
mod routable;
mod run;
mod scripts;
mod setuid;
mod setup_doubts;
mod setup_inputs;
mod shell;
mod ssh_clients;
mod warm;
#[cfg(feature = "unstable-fake")]
mod sudo;
#[cfg(feature = "unstable-fake")]
mod together;
#[cfg(feature = "unstable-fake")]
mod timeline;
#[cfg(feature = "unstable-fake")]
mod from_go;
#[cfg(all(feature = "unstable-fake", target_os = "linux"))]
mod net_run;
#[cfg(feature = "unstable-fake")]
mod ci_cache;
#[cfg(feature = "unstable-fake")]
mod project;
#[cfg(feature = "unstable-fake")]
mod test_command;
