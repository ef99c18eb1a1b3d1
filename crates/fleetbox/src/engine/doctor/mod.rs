//! Owns the checks of what this host can do. Each requirement is tested by using it, and a failed check names the fix.
//! It must leave nothing behind.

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
/// The end of the detail of a VMM that works.
const STARTS: &str = "starts";

/// The error of a check that failed.
fn failed_check(detail: impl Into<String>, fix: &str) -> Error {
    Error::new(ErrorKind::HostUnsupported, detail).hint(fix)
}

pub(super) async fn check(paths: &Paths) -> Vec<Check> {
    use Verdict::{Limited, Missing};
    let mut checks = vec![
        Check::of("state", Missing, state_dir(paths)),
        Check::of("disk", Limited, disk_space(paths)),
    ];
    // A holder tries everything that a cluster needs, and reports how it would confine VMMs and filter frames with
    // foreign senders.
    let mut probe = None;
    match Probe::start(paths).await {
        Ok((started, tried)) => {
            probe = Some(started);
            let root = rustix::process::geteuid().is_root();
            let how = if root { "as root" } else { "as an ordinary user" };
            let network = Ok(match tried.network {
                NetworkKind::Kernel => format!("cluster networks can be created {how}"),
                NetworkKind::Switch => {
                    "not needed, because guest traffic uses the switch".to_owned()
                }
            });
            checks.extend([
                Check::of("namespaces", Missing, network),
                Check::of("senders", Limited, senders(tried.filters, tried.network)),
                Check::of(
                    "confinement",
                    Limited,
                    system::confinement(tried.unconfined, tried.landlock),
                ),
            ]);
        }
        Err(e) => checks.push(Check::of("namespaces", Missing, Err(e))),
    }
    checks.extend(system::checks(paths, probe.as_ref()).await);
    let has_other = checks
        .iter()
        .any(|check| check.name == "cloud-hypervisor" && check.detail.ends_with(STARTS));
    let without_qemu = if has_other || vz::is_native(Arch::host()) { Limited } else { Missing };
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

fn state_dir(paths: &Paths) -> Result<String> {
    let paths = paths.open()?;
    crate::store::whole::make_private_dir(paths.root())?;
    tempfile::tempfile_in(paths.root()).map_err(|e| Error::io("write to", paths.root(), e))?;
    Ok(paths.root().display().to_string())
}

fn disk_space(paths: &Paths) -> Result<String> {
    let paths = paths.open()?;
    let root = paths.root();
    let existing = root.ancestors().find(|a| a.exists()).unwrap_or(root);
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

/// Whether the kernel drops frames that a guest sends with another sender's address.
fn senders(filters: bool, network: NetworkKind) -> Result<String> {
    if filters {
        let who = match network {
            NetworkKind::Kernel => "the kernel",
            NetworkKind::Switch => "the switch",
        };
        return Ok(format!("{who} drops guest frames with a spoofed source address"));
    }
    Err(failed_check(
        "the kernel lacks nftables support for bridges, so a relay in front of each guest drops frames with a \
         spoofed source address; guest networking is slower, and foreign senders cannot be allowed",
        "run `sudo modprobe nf_tables`, or use a kernel with CONFIG_NF_TABLES_BRIDGE",
    ))
}

/// `otherwise` is the verdict if QEMU cannot run guests.
async fn check_qemu(probe: Option<&Probe>, otherwise: Verdict) -> Check {
    let checked = async {
        let choice = select::qemu(Arch::host())?;
        let program = choice.program.clone();
        let version = qemu::version(&program).await?;
        let (started, age) =
            (start_vmm(probe, choice, version).await, qemu::check_min_version(&program).await);
        Ok(match (started, age) {
            (started, Ok(())) => Check::of("qemu", otherwise, started),
            // It runs guests on the kernel's network only.
            (Ok(_), Err(old)) => Check::of("qemu", Verdict::Limited, Err(old)),
            (Err(_), Err(old)) => Check::of("qemu", otherwise, Err(old)),
        })
    };
    checked.await.unwrap_or_else(|e| Check::of("qemu", otherwise, Err(e)))
}

/// Starts the VMM, if there is a holder to run it.
async fn start_vmm(probe: Option<&Probe>, choice: Choice, version: impl Display) -> Result<String> {
    let named = format!("{}, version {version}", choice.program.display());
    let Some(probe) = probe else { return Ok(format!("{named}, is installed")) };
    probe.vmm(choice).await.map_err(|e| e.within("it does not start"))?;
    Ok(format!("{named}, {STARTS}"))
}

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

/// Why the host lacks the feature; `None` if it has it.
pub fn unmet(requirement: Requirement) -> Option<String> {
    match requirement {
        Requirement::Nested if nested::host_accel().is_ok() => None,
        Requirement::Nested => Some("KVM does not work inside guests here".to_owned()),
        // This file exists if the kernel has packet sockets (packet(7)).
        Requirement::Netem if Path::new("/proc/net/packet").exists() => None,
        Requirement::Netem if best_kind() == NetworkKind::Switch => None,
        Requirement::Netem => Some("this kernel has no packet sockets".to_owned()),
        Requirement::HostCommand => {
            // A start reports an invalid variable.
            let kind = named_kind(None).ok().flatten().unwrap_or_else(best_kind);
            let why = "clusters use the userspace switch here instead of a network namespace";
            (kind != NetworkKind::Kernel).then(|| why.to_owned())
        }
        Requirement::Kvm => match select::accel(Arch::host()) {
            (Accel::Kvm | Accel::Hvf, _) => None,
            (Accel::Tcg, why) => Some(why.unwrap_or_else(|| "there is no KVM".to_owned())),
        },
    }
}
