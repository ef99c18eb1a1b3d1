//! The engine manages the images, snapshots and VMs of one host. The API reaches a state directory only through it.
//!
//! Remote calls are made at this level, and not in the protocol of the *holder* (the process that runs a cluster's
//! VMs), because that protocol carries paths and file descriptors, and disks, locks and consoles are handled outside
//! it.
//!
//! A [`HostPool`] (`pool`) chooses a host, and an [`Engine`] (`handle`) represents that host. `calls` lists an engine's
//! operations, and `answer` defines their results. `local` runs an operation in this process. `remote` sends it to
//! `fleetbox serve` on another host, which runs it with `local` there. `local` delegates the work:
//!
//! - To start a VM, `launch` uses `choose` for the backend, `images` for the image, `prepare` for the VM's files,
//!   `keys` and `session` for the login, and `diagnose` to follow the boot.
//! - `lookup` finds VMs, `disks` changes their disks, `snapshot` saves them, and `derived` turns them into image
//!   layers.
//! - `test_runs` and `search` store what tests share between processes.
//! - `doctor` checks the host, `unusable` lists unreadable records, and `prune` cleans up after killed processes.
//!
//! The rest runs on the caller's side: `held` notices that a VM has stopped, `keeper` keeps a connection open between
//! CLI commands, `ssh_config` configures OpenSSH, and `ci_cache` tells a CI job what to cache.

pub(crate) mod answer;
pub(crate) mod choose;
pub(crate) mod ci_cache;
mod derived;
pub(crate) mod diagnose;
mod disks;
pub(crate) mod doctor;
mod handle;
pub(crate) mod held;
pub(crate) mod images;
mod keeper;
pub(crate) mod keys;
mod launch;
mod lookup;
mod calls;
mod local;
pub(crate) mod pool;
pub(crate) mod prepare;
mod prune;
pub(crate) mod remote;
#[cfg(test)]
mod released;
mod search;
mod session;
mod snapshot;
mod ssh_config;
mod test_runs;
mod unusable;

pub(crate) use self::handle::{Engine, now};
pub(crate) use self::pool::HostPool;
