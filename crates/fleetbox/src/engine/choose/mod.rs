//! Decides how a VM will run on this host: with which backend, acceleration and executable. Nothing here starts a VM.
//!
//! A start calls `select`, which picks the backend. It asks `network` which kind of network the host allows, and gets
//! the VMM's executable from `qemu`, `program` (cloud-hypervisor) or `vz`. `executable` checks that such a file can
//! run, and `signing` prepares the VMM for `vz`.
//!
//! The start then refines that choice: `nested` checks that KVM can work inside the guest, `workaround` and `threads`
//! avoid bugs in the installed QEMU, and `servers` finds swtpm and virtiofsd.

mod executable;
pub(crate) mod nested;
pub(crate) mod network;
pub(crate) mod program;
pub(crate) mod qemu;
pub(crate) mod select;
pub(crate) mod servers;
mod signing;
pub(crate) mod threads;
pub(crate) mod vz;
pub(crate) mod workaround;
