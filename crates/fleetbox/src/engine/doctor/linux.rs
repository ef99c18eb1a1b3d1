//! The `fleetbox doctor` checks for Linux: the network, `/dev/net/tun`, KVM, cloud-hypervisor, the VMM sandbox, and
//! whether logging out would kill VMs.
//!
//! The *holder* is the process that runs a cluster's VMMs. The *switch* is the userspace network that it falls back to.

use std::path::Path;

use super::{Probe, failed_check, start_vmm};
use crate::base::env;
use crate::base::error::Result;
use crate::engine::choose::network::{best_kind, named_kind};
use crate::engine::choose::program;
use crate::engine::choose::select::Choice;
use crate::model::check::{Check, Verdict};
use crate::model::machine::{Accel, Backend, NetworkKind};
use crate::store::paths::Paths;
use crate::sys::hypervisor;
use crate::sys::linux::{namespace, tun};

/// Each verdict applies only if its check fails: `Missing` means that VMs cannot run, and `Limited` that they still
/// can. `probe` is a temporary holder in which to try a VMM, or `None` if it failed to start.
pub(super) async fn checks(paths: &Paths, probe: Option<&Probe>) -> Vec<Check> {
    // Without /dev/net/tun, clusters fall back to the switch, unless `FLEETBOX_NETWORK` demands the kernel network.
    let wants_tun = matches!(named_kind(None), Ok(Some(NetworkKind::Kernel)));
    let without_tun = if wants_tun { Verdict::Missing } else { Verdict::Limited };
    let mut checks = vec![
        Check::of("network", Verdict::Limited, network()),
        Check::of("tun", without_tun, tun()),
        Check::of("kvm", Verdict::Limited, kvm()),
        Check::of("cloud-hypervisor", Verdict::Limited, cloud_hypervisor(paths, probe).await),
    ];
    if logout_kills_processes().await {
        let problem = failed_check(
            "systemd-logind kills VMs when you log out of the session that started them (KillUserProcesses=yes)",
            "add your user to KillExcludeUsers in /etc/systemd/logind.conf",
        );
        checks.push(Check::of("logout", Verdict::Limited, Err(problem)));
    }
    checks
}

/// Whether systemd-logind kills this user's processes at logout (logind.conf(5)). That includes holders, because they
/// stay in the scope of the login session that started them.
async fn logout_kills_processes() -> bool {
    let mut busctl = tokio::process::Command::new("busctl");
    busctl.args([
        "--timeout=2",
        "get-property",
        "org.freedesktop.login1",
        "/org/freedesktop/login1",
    ]);
    busctl.args(["org.freedesktop.login1.Manager", "KillUserProcesses", "KillExcludeUsers"]);
    let Ok(output) = busctl.output().await else { return false };

    // busctl prints one line for each property, such as `b true` and `as 1 "alice"`.
    let properties = String::from_utf8_lossy(&output.stdout);
    let user = env::user_name();
    // logind exempts root by default.
    let is_excluded = user == "root" || properties.contains(&format!("\"{user}\""));
    properties.starts_with("b true") && !is_excluded
}

/// Reports which network implementation clusters use. Falling back to the switch is a limitation, but choosing it is
/// not.
fn network() -> Result<String> {
    match named_kind(None)?.unwrap_or_else(best_kind) {
        NetworkKind::Kernel => Ok("guest traffic uses the kernel network".to_owned()),
        NetworkKind::Switch if env::os(env::NETWORK).is_some() => {
            Ok("guest traffic uses a switch in the holder, as set by FLEETBOX_NETWORK".to_owned())
        }
        NetworkKind::Switch => Err(failed_check(
            "guest traffic uses a switch in the holder, which is slower, needs QEMU, and cannot make VMs routable",
            &namespace_fix().unwrap_or(
                "allow namespaces and /dev/net/tun to use the kernel network".to_owned(),
            ),
        )),
    }
}

/// How to change the setting that keeps this process from using namespaces, if there is such a setting.
fn namespace_fix() -> Option<String> {
    if env::without_namespaces() {
        return Some(format!("unset {}", env::NAMESPACES));
    }
    let fix = sysctl_fix(Path::new("/proc/sys"))?;
    // A restrictive setting is only worth mentioning if it actually affects this process.
    if namespace::is_usable() { None } else { Some(fix) }
}

/// The fix for the first sysctl that restricts namespaces. `dir` is `/proc/sys`, except in tests.
fn sysctl_fix(dir: &Path) -> Option<String> {
    /// Each sysctl's name, its restrictive value, and a permissive value.
    const SETTINGS: [(&str, &str, &str); 5] = [
        ("kernel.apparmor_restrict_unprivileged_userns", "1", "0"),
        ("kernel.unprivileged_userns_clone", "0", "1"),
        ("user.max_user_namespaces", "0", "15000"),
        ("user.max_pid_namespaces", "0", "15000"),
        ("user.max_net_namespaces", "0", "15000"),
    ];
    for (name, restrictive, permissive) in SETTINGS {
        let path = dir.join(name.replace('.', "/"));
        if std::fs::read_to_string(path).is_ok_and(|value| value.trim() == restrictive) {
            return Some(format!(
                "this host restricts namespaces: run `sudo sysctl {name}={permissive}`"
            ));
        }
    }
    None
}

/// Checks that VMMs are isolated from the host's files and network. `unconfined` is the holder's reason if they are
/// not, and `landlock` says whether Landlock then at least restricts their files.
pub(super) fn confinement(unconfined: Option<String>, landlock: bool) -> Result<String> {
    let Some(reason) = unconfined else {
        return Ok("each VMM sees only its own files and has no network access".to_owned());
    };
    let detail = if landlock {
        "landlock restricts VMMs to their own files, but they run as this user"
    } else {
        "VMMs can access the files of the user who runs them"
    };
    let fix = "allow mount namespaces for the user who runs fleetbox; in a container, use `--security-opt seccomp=unconfined --security-opt apparmor=unconfined`";
    Err(failed_check(format!("{detail}: {reason}"), namespace_fix().as_deref().unwrap_or(fix)))
}

fn tun() -> Result<String> {
    let path = tun::PATH;
    match tun::open() {
        Ok(_) => Ok(format!("{path} can be opened")),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Err(failed_check(
            format!("{path} does not exist"),
            "run `sudo modprobe tun`, or start the container with `--device /dev/net/tun`",
        )),
        Err(e) => Err(failed_check(
            format!("cannot open {path}: {e}"),
            "run `sudo chmod 666 /dev/net/tun`",
        )),
    }
}

fn kvm() -> Result<String> {
    hypervisor::probe()
        .map(|()| "/dev/kvm can run guests".to_owned())
        .map_err(|reason| failed_check(format!("{reason}; guests are emulated"), reason.hint()))
}

/// Checks that cloud-hypervisor starts, if this host would use it. Unlike a VM start, this never downloads it. A host
/// that cannot use it passes, because the `kvm` and `network` checks already report the reason.
async fn cloud_hypervisor(paths: &Paths, probe: Option<&Probe>) -> Result<String> {
    if hypervisor::probe().is_err() {
        return Ok("not used: it needs KVM".to_owned());
    }
    if named_kind(None)?.unwrap_or_else(best_kind) == NetworkKind::Switch {
        return Ok("not used: it needs the kernel network".to_owned());
    }
    match program::find_without_download(&paths.open()?) {
        Some(program) => {
            let version = program::version_of(&program).await?;
            start_vmm(probe, Choice::of(Backend::CloudHypervisor, program, Accel::Kvm), version)
                .await
        }
        None if env::offline() => Err(failed_check(
            "not installed, and FLEETBOX_OFFLINE prevents downloading it; QEMU is used instead",
            "install it, or point FLEETBOX_CLOUD_HYPERVISOR at it",
        )),
        None => Ok("will be downloaded when the first VM starts".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_setting_that_restricts_is_named() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("kernel")).unwrap();
        let fix = |value| {
            std::fs::write(dir.path().join("kernel/apparmor_restrict_unprivileged_userns"), value)
                .unwrap();
            sysctl_fix(dir.path())
        };
        assert_eq!(fix("0\n"), None);
        assert!(fix("1\n").unwrap().ends_with("kernel.apparmor_restrict_unprivileged_userns=0`"));
    }
}
