//! Writes the disks that a VM needs before it can boot. Nothing here starts a VM.
//!
//! When `launch` creates a VM, `disk` writes its root disk, `extra_disk` writes any extra disks, and `seed` writes the
//! drive that configures the guest at its first boot. When a VM is saved as a snapshot or a derived image, `disk` and
//! `extra_disk` provide the empty files for the copies, and `layers` keeps the resulting chain of overlays short.

pub(crate) mod disk;
pub(crate) mod extra_disk;
pub(crate) mod layers;
pub(crate) mod seed;
