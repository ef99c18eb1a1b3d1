//! Owns preparing a VM's files: its disk, its seed, its fixtures, and its kernel or firmware. It must not start
//! anything.

pub(crate) mod disk;
pub(crate) mod extra_disk;
pub(crate) mod layers;
pub(crate) mod seed;
