//! The public types of the library: hosts, VMs, clusters, snapshots and images.
//!
//! These types are handles. They never touch the state directory, which may be on another host. A call goes to an
//! *engine* (which manages one host's state directory), to the cluster's *holder* (the process that runs its VMs), or
//! over a *session* (the SSH and agent connections) into the guest.
//!
//! - `host` chooses where VMs run, and `inventory` finds and lists what is stored there. `unusable` represents a stored
//!   VM, snapshot or image that cannot be used, usually because its record is unreadable.
//! - `vm` and `cluster` start VMs and operate on them. `wait` waits for something to happen in a guest, and `health`
//!   searches its logs for problems.
//! - `snapshot`, `fault` and `capture` contain the handles to a saved snapshot, an injected fault and a running packet
//!   capture.
//! - `images` manages the image cache, and `derive` builds images from recipes.
//! - `setup_cache` reuses the snapshot of a test's setup while the files that it read (`inputs`) are unchanged.
//! - `blocking` serves synchronous callers, and `deprecated` keeps the names of earlier releases.

pub mod blocking;
pub(crate) mod capture;
pub(crate) mod cluster;
pub(crate) mod deprecated;
pub(crate) mod derive;
pub(crate) mod fault;
pub(crate) mod health;
pub(crate) mod host;
pub mod images;
pub(crate) mod inputs;
pub(crate) mod inventory;
pub(crate) mod setup_cache;
pub(crate) mod snapshot;
pub(crate) mod unusable;
pub(crate) mod vm;
pub mod wait;
