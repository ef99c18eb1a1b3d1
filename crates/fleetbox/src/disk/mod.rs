//! The formats of disks and of what is stored on them. Both the engine, which manages a host's images and VMs, and the
//! holder, which runs one cluster's VMs, use this layer.
//!
//! An image passes through these modules on its way to a guest:
//!
//! 1. `content` identifies a downloaded or imported file by its first bytes, and `decode` decompresses it.
//! 2. `qcow2` or `sparse` writes it out as a sparse raw file, within the limits of `space`. `image` describes the
//!    result.
//! 3. `kernel` extracts the kernel that the VMM boots. If it cannot, `firmware` finds a UEFI firmware to run the
//!    image's own boot loader.
//!
//! The other modules deal with a VM's additional files. `host_file` opens and copies those that the caller names.
//! `fixture` packs a host directory into an ext4 drive, `seed` reads the cloud-init seed back, and `write_log` stores
//! the disk writes that a crash test records.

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
