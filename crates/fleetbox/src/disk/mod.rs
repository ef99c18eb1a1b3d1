//! Owns the formats of disks and of what is on them, which both an engine and a holder read.

pub(crate) mod content;
mod decode;
pub(crate) mod firmware;
pub(crate) mod fixture;
pub(crate) mod host_file;
pub(crate) mod image;
pub(crate) mod kernel;
pub(crate) mod qcow2;
pub(crate) mod seed;
pub(crate) mod space;
pub(crate) mod sparse;
pub(crate) mod write_log;
