//! Owns the results of boots and commands: the data that errors carry. It must not boot or run anything.

pub(crate) mod boot;
pub(crate) mod output;
