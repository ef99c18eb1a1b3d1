//! Runs a VM on one of the backends: `qemu`, `cloud_hypervisor`, `vz` (Apple's Virtualization.framework) or `fake`.
//!
//! A backend sees only a [`BootPlan`], which describes the VM and lists its files, and some file descriptors. It never
//! looks anything up in the state directory. A start takes this path:
//!
//! 1. `boot` opens a network port for each NIC, and calls the backend that the plan selects.
//! 2. The backend builds the VMM's arguments. If the holder (the process that runs a cluster's VMs) serves a disk
//!    itself, `block` starts an NBD server for it.
//! 3. `vmm` spawns the VMM, and `server` spawns the processes that implement a TPM or a live mount. Each runs in a
//!    sandbox from `confine`, which `unconfined` replaces on systems other than Linux.
//! 4. The backend connects to the VMM and returns a `BackendVm` (see `contract`), through which the holder pauses,
//!    resets, saves or kills the VM.
//!
//! While the VMM runs, `noise` filters its log. When it ends, `exit` explains why.

pub(crate) mod block;
#[cfg(target_os = "linux")]
mod cloud_hypervisor;
#[cfg(target_os = "linux")]
mod confine;
pub(crate) mod contract;
pub(crate) mod exit;
#[cfg(feature = "unstable-fake")]
pub(crate) mod fake;
mod vmm;
mod noise;
mod qemu;
mod server;
#[cfg(not(target_os = "linux"))]
mod unconfined;
mod vz;

use std::os::fd::OwnedFd;

use self::contract::BackendVm;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::machine::Backend;
use crate::model::plan::BootPlan;

#[cfg(not(target_os = "linux"))]
use self::unconfined as confine;

#[cfg(all(feature = "unstable-fuzz", target_os = "linux"))]
pub(crate) use self::cloud_hypervisor::fuzz as fuzz_saved_machine;
pub(crate) use self::vmm::log_tail;
pub(crate) use self::vz::run_vmm as run_vz_vmm;
#[cfg(feature = "unstable-fuzz")]
pub(crate) use self::{block::fuzz as fuzz_block_server, qemu::fuzz_migration, qemu::fuzz_qmp};

/// The console path of a VMM that needs no console, because it only receives a VM's state in order to save it.
const NO_CONSOLE: &str = "/dev/null";

/// Describes the VM's virtual hardware, in the form of its VMM's arguments.
///
/// A snapshot stores a hash of this text, and can only be restored into a VM with the same hash. The text must
/// therefore never change for a configuration that a release supported.
pub(crate) fn command_line(plan: &BootPlan) -> Vec<String> {
    match plan.backend {
        Backend::Qemu => qemu::command_line(plan),
        Backend::Vz => vz::command_line(plan),
        #[cfg(target_os = "linux")]
        Backend::CloudHypervisor => cloud_hypervisor::command_line(plan),
        // The fake backend has no VMM arguments, and cloud-hypervisor has none outside Linux.
        backend => vec![format!("{backend} {} {} {}", plan.arch, plan.cpus, plan.memory_mib)],
    }
}

/// Starts the VM of `plan`, and returns once its VMM responds. A restored VM is running by then, but its ports are not
/// connected to the network yet.
///
/// `ports` contains the number of a network port for each NIC. `control_end` is the descriptor for the control NIC, a
/// hidden one for fleetbox's agent in the guest.
pub(crate) async fn boot(
    plan: &BootPlan,
    network: &crate::holder::net::Network,
    ports: &[u32],
    control_end: Option<OwnedFd>,
) -> Result<Box<dyn BackendVm>> {
    // This only runs if a match arm awaits it. The fake backend opens its ports itself.
    let open_nics = async {
        let mut nic_fds = open_ports(plan, network, ports).await?;
        // Every backend expects the control NIC's descriptor after all others.
        nic_fds.extend(control_end);
        Ok::<_, Error>(nic_fds)
    };
    match plan.backend {
        #[cfg(target_os = "linux")]
        Backend::CloudHypervisor => {
            let nic_fds = open_nics.await?;
            // The port's number is unique in the cluster, so it also serves to name this VMM's API socket.
            let main_port = ports.first().copied().unwrap_or_default();
            Ok(Box::new(cloud_hypervisor::boot(plan, network, main_port, nic_fds).await?))
        }
        Backend::Qemu => Ok(Box::new(qemu::boot(plan, open_nics.await?).await?)),
        Backend::Vz => Ok(Box::new(vz::boot(plan, open_nics.await?).await?)),
        #[cfg(not(target_os = "linux"))]
        Backend::CloudHypervisor => {
            let message = "cloud-hypervisor runs on Linux only";
            Err(Error::new(ErrorKind::BackendUnavailable, message).hint("use the qemu backend"))
        }
        #[cfg(feature = "unstable-fake")]
        Backend::Fake => Ok(Box::new(fake::boot(plan, network, ports).await?)),
        #[cfg(not(feature = "unstable-fake"))]
        Backend::Fake => Err(fake_backend_disabled()),
    }
}

/// Creates the network ports with these numbers, and returns the guest's end of each.
async fn open_ports(
    plan: &BootPlan,
    network: &crate::holder::net::Network,
    ports: &[u32],
) -> Result<Vec<OwnedFd>> {
    if plan.network != network.kind() {
        let message =
            format!("the cluster's network is of kind {}, not {}", network.kind(), plan.network);
        return Err(Error::new(ErrorKind::Conflict, message).hint(
            "stop all VMs in the cluster, or set FLEETBOX_NETWORK to the value they were started with",
        ));
    }
    let mut guest_ends = Vec::new();
    for number in ports {
        // A restored guest still uses the addresses of the VM that was saved. Its ports stay disconnected until it has
        // a new identity, so that no address appears twice on the network.
        let guest_end = match plan.restore {
            None => network.port(*number).await?,
            Some(_) => network.detached_port(*number).await?,
        };
        guest_ends.push(guest_end);
    }
    Ok(guest_ends)
}

/// Reports how well this host can sandbox a VMM: the reason if a private root directory is impossible, and whether
/// Landlock, the fallback, is available.
pub(crate) fn confinement_limits() -> (Option<String>, bool) {
    confine::host_support()
}

/// The error for selecting the fake backend in a build that lacks it.
pub(crate) fn fake_backend_disabled() -> Error {
    Error::new(ErrorKind::BackendUnavailable, "the fake backend is not built in")
        .hint("enable the feature `unstable-fake`, or unset FLEETBOX_BACKEND")
}
