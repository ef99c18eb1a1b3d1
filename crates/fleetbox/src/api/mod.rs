//! Owns what a caller holds: hosts, VMs, clusters, snapshots and images. It reaches them through an engine only.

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
