//! Owns the list of backends, and starting a VM on one of them. A backend sees a [`BootPlan`] and fds; it must
//! not see the store.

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

/// The console of a VMM that only receives a VM in order to save it.
const NO_CONSOLE: &str = "/dev/null";

/// The arguments that describe the VM. A snapshot fits a VM with the same ones.
pub(crate) fn command_line(plan: &BootPlan) -> Vec<String> {
    match plan.backend {
        Backend::Qemu => qemu::command_line(plan),
        Backend::Vz => vz::command_line(plan),
        #[cfg(target_os = "linux")]
        Backend::CloudHypervisor => cloud_hypervisor::command_line(plan),
        backend => vec![format!("{backend} {} {} {}", plan.arch, plan.cpus, plan.memory_mib)],
    }
}

/// Starts the VM of `plan` on the ports with those numbers, one for each NIC. `control_end` is the descriptor for its
/// control NIC. Returns once the VMM answers. A restored VM runs then, and its ports are not connected to the network yet.
pub(crate) async fn boot(
    plan: &BootPlan,
    network: &crate::holder::net::Network,
    ports: &[u32],
    control_end: Option<OwnedFd>,
) -> Result<Box<dyn BackendVm>> {
    let all_ends = async {
        let mut ends = open_ports(plan, network, ports).await?;
        ends.extend(control_end);
        Ok::<_, Error>(ends)
    };
    match plan.backend {
        #[cfg(target_os = "linux")]
        Backend::CloudHypervisor => {
            let ends = all_ends.await?;
            let number = ports.first().copied().unwrap_or_default();
            Ok(Box::new(cloud_hypervisor::boot(plan, network, number, ends).await?))
        }
        Backend::Qemu => Ok(Box::new(qemu::boot(plan, all_ends.await?).await?)),
        Backend::Vz => Ok(Box::new(vz::boot(plan, all_ends.await?).await?)),
        #[cfg(not(target_os = "linux"))]
        Backend::CloudHypervisor => {
            let message = "cloud-hypervisor runs on Linux only";
            Err(Error::new(ErrorKind::BackendUnavailable, message).hint("use the qemu backend"))
        }
        #[cfg(feature = "unstable-fake")]
        Backend::Fake => Ok(Box::new(fake::boot(plan, network, ports).await?)),
        #[cfg(not(feature = "unstable-fake"))]
        Backend::Fake => Err(fake_is_off()),
    }
}

/// Makes the ports. Returns the guest's end of each.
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
    let mut ends = Vec::new();
    for number in ports {
        ends.push(match plan.restore {
            None => network.port(*number).await?,
            Some(_) => network.detached_port(*number).await?,
        });
    }
    Ok(ends)
}

/// Why VMMs cannot have a root directory of their own here, if so, and whether landlock can keep them to their
/// files.
pub(crate) fn confinement_limits() -> (Option<String>, bool) {
    confine::host_support()
}

pub(crate) fn fake_is_off() -> Error {
    Error::new(ErrorKind::BackendUnavailable, "the fake backend is not built in")
        .hint("enable the feature `unstable-fake`, or unset FLEETBOX_BACKEND")
}
