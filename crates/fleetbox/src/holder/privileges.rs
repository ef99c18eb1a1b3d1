//! Owns which privileges the processes and threads of a holder keep. It must not use them.
//!
//! | who | keeps | for |
//! |---|---|---|
//! | thread `network` | all below | taps, bridge and rules of the cluster's network |
//! | the holder's other threads | [`HOLDER`] | VMMs' namespaces and users, files of a VM, low ports |
//! | the holder's first thread | nothing | it only waits |
//! | warden | [`WARDEN`] | killing and removing what a dead holder left |
//!
//! Without root these are rights in the holder's own user namespace, and none on the host.

use rustix::thread::CapabilitySet;

use crate::base::error::{Error, ErrorKind, Result};
use crate::sys::linux::{capability, confine};

/// These allow giving files to VMMs' users and still reading them, killing those users' processes, switching to
/// those users, making namespaces and a VMM's own `/dev/kvm`, and listening on a low port.
const HOLDER: CapabilitySet = CapabilitySet::CHOWN
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::KILL)
    .union(CapabilitySet::SETGID)
    .union(CapabilitySet::SETUID)
    .union(CapabilitySet::SETPCAP)
    .union(CapabilitySet::NET_BIND_SERVICE)
    .union(CapabilitySet::MKNOD)
    .union(CapabilitySet::SYS_ADMIN);
const NETWORK: CapabilitySet = HOLDER.union(CapabilitySet::NET_ADMIN).union(CapabilitySet::NET_RAW);
const WARDEN: CapabilitySet = CapabilitySet::DAC_OVERRIDE
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::KILL)
    .union(CapabilitySet::NET_ADMIN);

/// Limits the holder's process before it has threads. The thread `network` needs the most of all of them.
pub(super) fn limit_holder() -> Result<()> {
    keep(NETWORK, NETWORK)
}

/// Limits the thread that starts all threads but `network`, once the network is set up.
pub(super) fn limit_runtime_thread() -> Result<()> {
    keep(NETWORK, HOLDER)
}

/// Limits the holder's first thread, which only waits for the others.
pub(super) fn limit_main_thread() -> Result<()> {
    keep(NETWORK, CapabilitySet::empty())
}

pub(super) fn limit_warden() -> Result<()> {
    keep(WARDEN, WARDEN)
}

/// Gives up all other privileges. `bounding` limits every program that is run; `kept` stays with this thread and with
/// the threads it starts.
fn keep(bounding: CapabilitySet, kept: CapabilitySet) -> Result<()> {
    confine::no_new_privileges()
        .and_then(|()| capability::drop_bounding(bounding))
        .and_then(|()| capability::keep_only(kept))
        .map_err(|e| Error::new(ErrorKind::Internal, "cannot drop privileges").source(e))
}
