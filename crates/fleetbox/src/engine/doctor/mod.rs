//! The checks behind `fleetbox doctor`, and the host requirements that make a test skip.
//!
//! Where possible, a feature is checked by using it: a [`Probe`] starts a real holder (the process that runs a
//! cluster's network and VMMs) in a temporary directory, and runs each VMM in it. The probe leaves nothing behind. This
//! file has the checks for all systems, and `linux` or `macos` adds its own.
//!
//! Each check returns a description of what works, or an error whose hint is the fix. `Check::of` turns that into a row
//! of the report. Its verdict argument applies if the check failed: `Missing` if VMs cannot run, and `Limited` if they
//! can.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "macos")]
mod macos;

use std::fmt::Display;
use std::path::Path;

use super::choose::network::{best_kind, named_kind};
use crate::base::error::{Error, ErrorKind, Result};
use crate::engine::choose::select::{self, Choice};
use crate::engine::choose::{nested, qemu, vz};
use crate::engine::launch::probe::Probe;
use crate::model::check::{Check, Requirement, Verdict};
use crate::model::machine::{Accel, NetworkKind};
use crate::model::spec::Arch;
use crate::store::paths::Paths;
use crate::sys::packages::HostPackage;

#[cfg(target_os = "linux")]
use self::linux as system;
#[cfg(target_os = "macos")]
use self::macos as system;

/// With less free space than this, a boot or an image may fail.
const FREE_GIB_WANTED: u64 = 10;
/// The last word in the description of a VMM that was started successfully.
const STARTS: &str = "starts";

/// The error of a failed check: what is wrong, and how to fix it.
fn failed_check(detail: impl Into<String>, fix: &str) -> Error {
    Error::new(ErrorKind::HostUnsupported, detail).hint(fix)
}

/// Runs all checks, in the order in which they are shown.
pub(super) async fn check(paths: &Paths) -> Vec<Check> {
    use Verdict::{Limited, Missing};
    let mut checks = vec![
        Check::of("state", Missing, state_dir(paths)),
        Check::of("disk", Limited, disk_space(paths)),
    ];

    // Starting a holder exercises everything that a cluster needs. Its status also says how it would confine VMMs, and
    // whether it can drop frames with a spoofed source address.
    let probe = match Probe::start(paths).await {
        Ok((probe, status)) => {
            checks.push(Check::of("namespaces", Missing, Ok(namespaces(status.network))));
            checks.push(Check::of("senders", Limited, senders(status.filters, status.network)));
            let confinement = system::confinement(status.unconfined, status.landlock);
            checks.push(Check::of("confinement", Limited, confinement));
            Some(probe)
        }
        Err(e) => {
            checks.push(Check::of("namespaces", Missing, Err(e)));
            None
        }
    };
    checks.extend(system::checks(paths, probe.as_ref()).await);

    // QEMU is only essential if no other backend works. The cloud-hypervisor check also passes if that backend is not
    // used or not downloaded yet, so look at its description to see whether it really started.
    let cloud_hypervisor_starts = checks
        .iter()
        .any(|check| check.name == "cloud-hypervisor" && check.detail.ends_with(STARTS));
    let has_other_backend = cloud_hypervisor_starts || vz::is_native(Arch::host());
    let without_qemu = if has_other_backend { Limited } else { Missing };
    let qemu = check_qemu(probe.as_ref(), without_qemu).await;

    if let Some(probe) = probe
        && let Err(e) = probe.end().await
    {
        log::warn!("cannot stop the holder used for the checks: {}", e.report());
    }
    checks.extend([
        qemu,
        Check::of("qemu-other", Limited, other_qemu()),
        Check::of("nested", Limited, nested_virt()),
        Check::of("image-build", Limited, build_tools()),
    ]);
    checks
}

/// Describes the use of namespaces, given that a holder has started on this network.
fn namespaces(network: NetworkKind) -> String {
    match network {
        NetworkKind::Kernel => {
            let is_root = rustix::process::geteuid().is_root();
            let user = if is_root { "as root" } else { "as an ordinary user" };
            format!("cluster networks can be created {user}")
        }
        NetworkKind::Switch => "not needed, because guest traffic uses the switch".to_owned(),
    }
}

/// Checks that the state directory can be created and written to.
fn state_dir(paths: &Paths) -> Result<String> {
    let paths = paths.open()?;
    crate::store::whole::make_private_dir(paths.root())?;
    tempfile::tempfile_in(paths.root()).map_err(|e| Error::io("write to", paths.root(), e))?;
    Ok(paths.root().display().to_string())
}

fn disk_space(paths: &Paths) -> Result<String> {
    let paths = paths.open()?;
    let root = paths.root();
    // The state directory may not exist, so measure its closest existing ancestor.
    let existing = root.ancestors().find(|dir| dir.exists()).unwrap_or(root);
    let stat =
        rustix::fs::statvfs(existing).map_err(|e| Error::io("measure", existing, e.into()))?;
    let free_gib = (stat.f_bavail * stat.f_frsize) >> 30;
    let detail = format!("{free_gib} GiB free at {}", existing.display());
    if free_gib < FREE_GIB_WANTED {
        let fix = "free some space, remove unused images with `fleetbox image rm`, or set FLEETBOX_HOME to a larger disk";
        return Err(failed_check(detail, fix));
    }
    Ok(detail)
}

/// Checks that the network itself drops the frames that a guest sends with a spoofed source address.
fn senders(filters: bool, network: NetworkKind) -> Result<String> {
    if filters {
        let filter = match network {
            NetworkKind::Kernel => "the kernel",
            NetworkKind::Switch => "the switch",
        };
        return Ok(format!("{filter} drops guest frames with a spoofed source address"));
    }
    Err(failed_check(
        "the kernel lacks nftables support for bridges, so a relay in front of each guest drops frames with a \
         spoofed source address; guest networking is slower, and foreign senders cannot be allowed",
        "run `sudo modprobe nf_tables`, or use a kernel with CONFIG_NF_TABLES_BRIDGE",
    ))
}

/// Checks that QEMU starts and is recent enough. `without_qemu` is the verdict if it cannot run guests at all.
async fn check_qemu(probe: Option<&Probe>, without_qemu: Verdict) -> Check {
    let checked = async {
        let choice = select::qemu(Arch::host())?;
        let program = choice.program.clone();
        let version = qemu::version(&program).await?;
        let started = start_vmm(probe, choice, version).await;

        let Err(too_old) = qemu::check_min_version(&program).await else {
            return Ok(Check::of("qemu", without_qemu, started));
        };
        // An old QEMU that starts can still run guests on the kernel network. Only the switch needs a newer one.
        let verdict = if started.is_ok() { Verdict::Limited } else { without_qemu };
        Ok(Check::of("qemu", verdict, Err(too_old)))
    };
    checked.await.unwrap_or_else(|e| Check::of("qemu", without_qemu, Err(e)))
}

/// Starts the VMM in the probe's holder. Without a holder, it only reports that the VMM is installed.
async fn start_vmm(probe: Option<&Probe>, choice: Choice, version: impl Display) -> Result<String> {
    let description = format!("{}, version {version}", choice.program.display());
    let Some(probe) = probe else { return Ok(format!("{description}, is installed")) };
    probe.vmm(choice).await.map_err(|e| e.within("it does not start"))?;
    Ok(format!("{description}, {STARTS}"))
}

/// Checks for a QEMU that emulates the other architecture.
fn other_qemu() -> Result<String> {
    let other = match Arch::host() {
        Arch::X86_64 => Arch::Aarch64,
        Arch::Aarch64 => Arch::X86_64,
    };
    let program =
        qemu::program(other).map_err(|e| e.within(format!("cannot run {other} guests")))?;
    Ok(format!("{other} guests run on {}", program.display()))
}

/// Whether KVM works inside guests.
fn nested_virt() -> Result<String> {
    let how = match nested::host_accel()? {
        Accel::Kvm => "using the host's KVM",
        Accel::Hvf => "using Virtualization.framework",
        Accel::Tcg => "using emulation",
    };
    Ok(format!("nested KVM is available, {how}"))
}

fn build_tools() -> Result<String> {
    let mut missing = vec!["mmdebstrap", "mke2fs"];
    missing.retain(|tool| crate::sys::which::which(tool).is_none());
    if missing.is_empty() {
        return Ok("mmdebstrap and mke2fs are installed".to_owned());
    }
    Err(failed_check(
        format!("`fleetbox image build` needs {}", missing.join(" and ")),
        &HostPackage::ImageTools.hint(),
    ))
}

/// Why this host does not meet a test's requirement, or `None` if it does.
pub fn unmet(requirement: Requirement) -> Option<String> {
    match requirement {
        Requirement::Nested if nested::host_accel().is_ok() => None,
        Requirement::Nested => Some("KVM does not work inside guests here".to_owned()),
        // `Netem` asks for slow or lossy links. The kernel network needs packet sockets for that, and this file exists
        // if the kernel has them (packet(7)). The switch, fleetbox's userspace network, needs nothing.
        Requirement::Netem if Path::new("/proc/net/packet").exists() => None,
        Requirement::Netem if best_kind() == NetworkKind::Switch => None,
        Requirement::Netem => Some("this kernel has no packet sockets".to_owned()),
        // Such a test runs a host program inside the cluster's network namespace, which the switch does not have.
        Requirement::HostCommand => {
            // An invalid `FLEETBOX_NETWORK` is ignored here, because the start reports it.
            match named_kind(None).ok().flatten().unwrap_or_else(best_kind) {
                NetworkKind::Kernel => None,
                NetworkKind::Switch => Some(
                    "clusters use the userspace switch here instead of a network namespace"
                        .to_owned(),
                ),
            }
        }
        Requirement::Kvm => match select::accel(Arch::host()) {
            (Accel::Kvm | Accel::Hvf, _) => None,
            (Accel::Tcg, note) => Some(note.unwrap_or_else(|| "there is no KVM".to_owned())),
        },
    }
}
