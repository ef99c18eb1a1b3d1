//! Owns the way from a request to a running VM. `start` has the order of the steps, and each step has a file.

pub(crate) mod additions;
pub(crate) mod admission;
mod arrive;
mod boot;
pub(crate) mod check;
pub(crate) mod cluster;
mod context;
mod create;
pub(crate) mod destroy;
mod existing;
mod fixtures;
mod golden;
mod host_card;
pub(crate) mod offer;
mod permit;
mod plan;
mod prepared;
pub(crate) mod probe;
mod provisioned;
mod ready;
mod restore;
pub(crate) mod revert;
pub(crate) mod sources;
mod spawn;
pub(crate) mod start;
mod trail;
mod user_data;
