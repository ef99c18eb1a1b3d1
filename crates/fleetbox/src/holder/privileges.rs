//! Drops the Linux capabilities that are not needed by the holder (the process that runs a cluster's VMs and network)
//! or by its warden (the parent process that cleans up after it). Capabilities are per thread, and a new thread
//! inherits its creator's, so a thread first starts any threads that need more than it does, and then drops its own.
//!
//! | Who | Keeps | In order to |
//! |---|---|---|
//! | the holder's `network` thread | [`NETWORK`], the largest set | manage the cluster's taps, bridge and rules |
//! | the holder's main thread | nothing | wait for the runtime thread |
//! | the holder's other threads | [`HOLDER`] | give VMMs namespaces and UIDs, access their files, and bind low ports |
//! | the warden | [`WARDEN`] | kill and remove what a dead holder left |
//!
//! The `gateway` threads, which parse the guests' frames, are an exception. Other code drops all their capabilities.
//!
//! If fleetbox does not run as root, these capabilities only apply in the holder's own user namespace, not on the host.

use rustix::thread::CapabilitySet;

use crate::base::error::{Error, ErrorKind, Result};
use crate::sys::linux::{capability, confine};

/// What the holder needs to give files to the VMMs' users and still read them, switch to those users, kill their
/// processes, create namespaces and a VMM's private `/dev/kvm`, and listen on a low port.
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
/// Everything in `HOLDER`, and the two networking capabilities.
const NETWORK: CapabilitySet = HOLDER.union(CapabilitySet::NET_ADMIN).union(CapabilitySet::NET_RAW);
const WARDEN: CapabilitySet = CapabilitySet::DAC_OVERRIDE
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::KILL)
    .union(CapabilitySet::NET_ADMIN);

/// Limits the holder while it still has one thread. It keeps [`NETWORK`], the largest set that any of its threads
/// needs.
pub(super) fn limit_holder() -> Result<()> {
    keep(NETWORK, NETWORK)
}

/// Limits the thread that runs the async runtime, once it has started the `network` thread. All later threads inherit
/// the result.
pub(super) fn limit_runtime_thread() -> Result<()> {
    keep(NETWORK, HOLDER)
}

/// Limits the holder's main thread, which only waits for the runtime thread.
pub(super) fn limit_main_thread() -> Result<()> {
    keep(NETWORK, CapabilitySet::empty())
}

pub(super) fn limit_warden() -> Result<()> {
    keep(WARDEN, WARDEN)
}

/// Drops all other capabilities. `bounding` limits what any program run from this thread can have. `kept` stays with
/// this thread and the threads that it starts.
///
/// The holder's bounding set is only reduced once, by `limit_holder`, and all threads inherit it. Their later calls
/// pass `NETWORK` again, which leaves that set unchanged, and only reduce `kept`. The wider bound gives such a thread
/// nothing back: it is only a ceiling, and after `no_new_privileges`, running a program cannot add a capability.
fn keep(bounding: CapabilitySet, kept: CapabilitySet) -> Result<()> {
    // Reducing the bounding set requires `SETPCAP`, so it must come before `keep_only`, which may drop that capability.
    confine::no_new_privileges()
        .and_then(|()| capability::drop_bounding(bounding))
        .and_then(|()| capability::keep_only(kept))
        .map_err(|e| Error::new(ErrorKind::Internal, "cannot drop privileges").source(e))
}
