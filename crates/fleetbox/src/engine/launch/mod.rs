//! Turns a start request into a running VM that accepts SSH logins.
//!
//! `start` runs these steps, which share one `Launch` (`context`):
//!
//! 1. `check` rejects invalid requests, and `admission` waits until there is memory for the VM.
//! 2. `permit` takes the cluster lock. If the VM exists, `existing` compares its options with the request. If it is
//!    already running, the start joins it and skips to the last step.
//! 3. `prepared` chooses the backend within the rules of `fallback`, fetches the image, and opens a fork's snapshot
//!    (`restore`). A lean boot also needs a root disk (`provisioned`), and a warm start needs a golden snapshot
//!    (`golden`, `boot_cache`). A warm start does this step before it takes the cluster lock.
//! 4. `boot` starts the holder (`spawn`) while `create`, `additions` and `fixtures` write the VM's files, using
//!    `sources` to locate the caller's files. It then sends the holder a boot plan (`plan`), and releases the lock.
//! 5. `finish` waits for the first login (`ready`), the mounts (`fixtures`) and cloud-init (`user_data`).
//!
//! `cluster` runs several starts concurrently, and uses `undo_log` to roll them all back if one fails. `agent`,
//! `host_nic` and `mount_notes` contain checks and warnings for individual options.
//!
//! The other entry points are `revert`, `destroy`, `probe` (for `fleetbox doctor`) and `host_suitability` (for host
//! pools).
//!
//! The *holder* is the process that runs a cluster's VMMs and network. A *fork* is a VM created from a snapshot. A
//! *warm start* forks a *golden snapshot*, which is a cached first boot. A *lean boot* skips systemd and cloud-init.

pub(crate) mod additions;
pub(crate) mod admission;
mod agent;
mod boot;
mod boot_cache;
pub(crate) mod check;
pub(crate) mod cluster;
mod context;
mod create;
pub(crate) mod destroy;
mod existing;
mod fallback;
mod finish;
mod fixtures;
mod golden;
mod host_nic;
pub(crate) mod host_suitability;
mod mount_notes;
mod permit;
mod plan;
mod prepared;
pub(crate) mod probe;
mod provisioned;
pub(crate) mod ready;
mod restore;
pub(crate) mod revert;
pub(crate) mod sources;
mod spawn;
pub(crate) mod start;
mod undo_log;
mod user_data;
