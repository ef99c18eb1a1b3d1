//! Owns the choice of backend and acceleration on this host, and the note that explains it. It
//! must not start a VM.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;
use crate::engine::choose::network::best_kind;
use crate::engine::choose::program::{self, Necessity};
use crate::engine::choose::{qemu, vz};
use crate::holder::backend::fake_is_off;
use crate::model::machine::{Accel, Backend, Capability, NetworkKind};
use crate::model::spec::{Arch, VmSpec};
use crate::store::paths::Paths;
use crate::sys::hypervisor;

/// The choice, and the note about it for the user.
#[derive(Debug, Clone)]
pub(crate) struct Choice {
    pub backend: Backend,
    pub program: PathBuf,
    pub accel: Accel,
    /// The kind of the network that carries the VM's frames.
    pub network: NetworkKind,
    /// Whether the caller asked for this backend, so that no other may be used.
    pub only: bool,
    /// The backend that takes over if this one's VMM fails before its guest runs.
    pub next: Option<Backend>,
    /// The reason if the choice is second best; reported once per start.
    pub note: Option<String>,
}

impl Choice {
    /// Whether its VMs can be saved on this host. Neither VMM of an Intel Mac can do that.
    pub(crate) fn can_save(&self) -> bool {
        let is_intel_mac = self.accel == Accel::Hvf && Arch::host() == Arch::X86_64;
        self.backend.capabilities().snapshot && !is_intel_mac
    }

    pub(crate) fn of(backend: Backend, program: PathBuf, accel: Accel) -> Self {
        let network = NetworkKind::default();
        Self { backend, program, accel, network, only: false, next: None, note: None }
    }
}

/// The backends that the VM's record and the caller name; `FLEETBOX_BACKEND` comes before both.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WantedBackend {
    /// The backend that the VM ran on before. If it is not available, another may run the VM.
    pub recorded: Option<Backend>,
    /// The backend that the caller asked for, for a new VM. No other is used.
    pub asked: Option<Backend>,
    /// The kind of the cluster's network, if that is known.
    pub network: Option<NetworkKind>,
}

/// The named backend, else the best that really works here and has what is needed: cloud-hypervisor with KVM, QEMU with
/// KVM, or QEMU's emulation. On a Mac it is QEMU if that is installed, else Virtualization.framework.
pub(crate) async fn choose(
    paths: &Paths,
    wanted: WantedBackend,
    arch: Arch,
    needs: &BTreeSet<Capability>,
    progress: &ProgressSink,
) -> Result<Choice> {
    check_needs(wanted, arch, needs)?;
    let network = wanted.network.unwrap_or_else(best_kind);
    let chosen = match (required_backend(wanted)?, wanted.recorded) {
        (None, None) if vz::is_native(arch) && qemu::program(arch).is_err() => {
            return choose_vz(paths, wanted, arch).await;
        }
        (Some(Backend::Vz), _) | (None, Some(Backend::Vz)) => {
            return choose_vz(paths, wanted, arch).await;
        }
        (Some(Backend::CloudHypervisor), _) if network == NetworkKind::Switch => {
            Err(Error::new(ErrorKind::BackendUnavailable, "cloud-hypervisor needs tap devices")
                .hint("use qemu, or a host with /dev/net/tun and FLEETBOX_NETWORK=kernel"))
        }
        (None, None) if vz::is_native(arch) => {
            let next = first_unmet_need(Backend::Vz, needs).is_none().then_some(Backend::Vz);
            qemu(arch).map(|chosen| Choice { next, ..chosen })
        }
        (None, Some(Backend::CloudHypervisor) | None) if network == NetworkKind::Switch => {
            qemu(arch).map_err(|error| with_namespace_hint(error, arch))
        }
        (Some(Backend::CloudHypervisor), _) => {
            check_kvm(arch)?;
            let chosen = choose_cloud_hypervisor(paths, Necessity::Required, progress).await?;
            Ok(Choice { only: true, ..chosen })
        }
        // On aarch64, cloud-hypervisor 53 saves the interrupt controller state of vCPU 0 for every vCPU, so forks can lose interrupts.
        (None, None) if arch == Arch::Aarch64 && qemu::program(arch).is_ok() => qemu(arch),
        (None, Some(Backend::CloudHypervisor) | None) => best(paths, arch, needs, progress).await,
        (Some(Backend::Qemu), _) | (None, Some(Backend::Qemu)) => qemu(arch),
        (Some(Backend::Fake), _) | (None, Some(Backend::Fake)) => choose_fake(),
    };
    on_network(chosen?, network).await
}

/// With KVM but without namespaces, as on a stock Ubuntu 24.04, installing QEMU is not the only fix.
fn with_namespace_hint(error: Error, arch: Arch) -> Error {
    if check_kvm(arch).is_err() {
        return error;
    }
    let hint = format!(
        "{}; or allow user namespaces, so that cloud-hypervisor can run: on Ubuntu, `sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0`",
        error.hint_text().unwrap_or("install QEMU")
    );
    error.hint(hint)
}

/// The choice of the backend that takes over from `failed`, if there is one.
pub(crate) async fn instead(paths: &Paths, failed: &Choice, arch: Arch) -> Option<Choice> {
    match failed.next? {
        Backend::Vz => choose_vz(paths, WantedBackend::default(), arch).await.ok(),
        _ => on_network(qemu(arch).ok()?, failed.network).await.ok(),
    }
}

async fn on_network(choice: Choice, network: NetworkKind) -> Result<Choice> {
    if choice.backend == Backend::Qemu && network == NetworkKind::Switch {
        qemu::check_min_version(&choice.program).await?;
    }
    Ok(Choice { network, ..choice })
}

/// The first need that the backend does not meet. A backend without guests meets all: it is for tests of coordination,
/// and has no disks.
fn first_unmet_need(backend: Backend, needs: &BTreeSet<Capability>) -> Option<Capability> {
    let able = backend.capabilities();
    needs.iter().copied().find(|need| able.guest && !able.has(*need))
}

/// Refuses needs that no backend meets which may be used.
///
/// # Errors
/// [`ErrorKind::Unsupported`] if the caller asked for a backend that lacks something; [`ErrorKind::BackendUnavailable`]
/// if `FLEETBOX_BACKEND` names one, or if the host does not have the backend that is needed.
pub(crate) fn check_needs(
    wanted: WantedBackend,
    arch: Arch,
    needs: &BTreeSet<Capability>,
) -> Result<()> {
    let Some(named) = required_backend(wanted)? else {
        let other = if vz::is_native(arch) { Backend::Vz } else { Backend::CloudHypervisor };
        let Some(need) = first_unmet_need(other, needs) else { return Ok(()) };
        let found = qemu::program(arch).map(drop);
        return found.map_err(|e| e.within(format!("only QEMU supports {need}")));
    };
    let Some(need) = first_unmet_need(named, needs) else { return Ok(()) };
    Err(if env::os(env::BACKEND).is_some() {
        let message =
            format!("FLEETBOX_BACKEND={named} selects a backend that does not support {need}");
        Error::new(ErrorKind::BackendUnavailable, message).hint("unset it, or set it to qemu")
    } else {
        Error::new(ErrorKind::Unsupported, format!("{named} does not support {need}"))
            .hint("use qemu, or leave the backend unset so that fleetbox chooses a suitable one")
    })
}

/// The backend that the environment, the caller or the record names.
pub(crate) fn named(wanted: WantedBackend) -> Result<Option<Backend>> {
    Ok(required_backend(wanted)?.or(wanted.recorded))
}

/// The backend that the options ask for without naming it. On a Mac only the system's own framework has a route from the
/// host and KVM inside guests.
pub(crate) fn implied(spec: &VmSpec, host_routable: bool) -> Option<Backend> {
    ((host_routable || spec.nested_virt) && vz::is_native(spec.arch)).then_some(Backend::Vz)
}

/// The only backend that may be used, if there is one.
fn required_backend(wanted: WantedBackend) -> Result<Option<Backend>> {
    let named = env::text(env::BACKEND)?.map(|word| word.parse::<Backend>()).transpose()?;
    // No other backend has a VM's NIC for the host, or reads the variables of that firmware.
    let bound = wanted.recorded.filter(|backend| *backend == Backend::Vz);
    Ok(named.or(bound).or(wanted.asked.filter(|_| wanted.recorded.is_none())))
}

/// The best backend that has what is needed.
fn preferred(has_kvm: bool, needs: &BTreeSet<Capability>) -> Backend {
    let fits = has_kvm && first_unmet_need(Backend::CloudHypervisor, needs).is_none();
    if fits { Backend::CloudHypervisor } else { Backend::Qemu }
}

async fn best(
    paths: &Paths,
    arch: Arch,
    needs: &BTreeSet<Capability>,
    progress: &ProgressSink,
) -> Result<Choice> {
    if preferred(check_kvm(arch).is_ok(), needs) == Backend::Qemu {
        return qemu(arch);
    }
    let necessity =
        if qemu::program(arch).is_ok() { Necessity::Optional } else { Necessity::Required };
    match choose_cloud_hypervisor(paths, necessity, progress).await {
        // A QEMU that is installed and cannot be run is the greater fault.
        Err(e) if e.kind() == ErrorKind::Offline && necessity == Necessity::Required => {
            Err(qemu::program(arch)
                .err()
                .filter(|e| e.kind() != ErrorKind::BackendUnavailable)
                .unwrap_or(e))
        }
        Err(e) if necessity == Necessity::Optional && e.kind() != ErrorKind::InvalidSetting => {
            let qemu = qemu(arch)?;
            let why = format!("using QEMU because cloud-hypervisor is not available: {}", e.line());
            let note = Some(qemu.note.map_or(why.clone(), |note| format!("{why}; {note}")));
            Ok(Choice { note, ..qemu })
        }
        chosen => Ok(Choice {
            next: (necessity == Necessity::Optional).then_some(Backend::Qemu),
            ..chosen?
        }),
    }
}

async fn choose_cloud_hypervisor(
    paths: &Paths,
    necessity: Necessity,
    progress: &ProgressSink,
) -> Result<Choice> {
    let program = program::cloud_hypervisor(paths, necessity, progress).await?;
    Ok(Choice::of(Backend::CloudHypervisor, program, Accel::Kvm))
}

async fn choose_vz(paths: &Paths, wanted: WantedBackend, arch: Arch) -> Result<Choice> {
    let (program, accel) = vz::vmm(paths, arch).await?;
    if wanted.network == Some(NetworkKind::Kernel) {
        return Err(Error::new(ErrorKind::BackendUnavailable, "vz needs the switch network")
            .hint("unset FLEETBOX_NETWORK, or set it to switch"));
    }
    Ok(Choice {
        network: NetworkKind::Switch,
        only: true,
        ..Choice::of(Backend::Vz, program, accel)
    })
}

fn choose_fake() -> Result<Choice> {
    if !cfg!(feature = "unstable-fake") {
        return Err(fake_is_off());
    }
    Ok(Choice { only: true, ..Choice::of(Backend::Fake, "/bin/sh".into(), Accel::Tcg) })
}

/// QEMU, with KVM if that works.
pub(crate) fn qemu(arch: Arch) -> Result<Choice> {
    let program = qemu::program(arch)?;
    let (accel, note) = accel(arch);
    Ok(Choice { note, ..Choice::of(Backend::Qemu, program, accel) })
}

/// QEMU's emulation, for a guest that made no progress on KVM.
pub(crate) fn emulated(arch: Arch) -> Result<Choice> {
    Ok(Choice::of(Backend::Qemu, qemu::program(arch)?, Accel::Tcg))
}

/// KVM if a guest really makes progress on it, else emulation and the reason.
pub(crate) fn accel(arch: Arch) -> (Accel, Option<String>) {
    if arch != Arch::host() {
        let note = format!("{arch} guests are emulated on this host, so expect them to be slow");
        return (Accel::Tcg, Some(note));
    }
    let Err(why) = hypervisor::probe() else { return (hypervisor::ACCEL, None) };
    (Accel::Tcg, Some(format!("no {}: {why}; the guest is emulated", hypervisor::NAME)))
}

/// Checks what cloud-hypervisor needs.
fn check_kvm(arch: Arch) -> Result<()> {
    let refused = |why: &str| Error::new(ErrorKind::BackendUnavailable, why);
    if arch != Arch::host() {
        let message = format!("cloud-hypervisor does not emulate {arch}");
        return Err(refused(&message).hint("use qemu"));
    }
    if hypervisor::ACCEL != Accel::Kvm {
        return Err(refused("cloud-hypervisor runs on Linux only").hint("use qemu"));
    }
    hypervisor::probe().map_err(|why| {
        refused("cloud-hypervisor needs KVM")
            .because(&why.to_string())
            .hint(format!("{}; or use qemu, which can emulate the guest", why.hint()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn chosen(recorded: Option<Backend>, asked: Option<Backend>) -> Result<Choice> {
        let home = tempfile::tempdir().unwrap();
        let paths = Paths::at(home.path()).unwrap();
        let wanted = WantedBackend { recorded, asked, network: None };
        choose(&paths, wanted, Arch::host(), &BTreeSet::new(), &ProgressSink::default()).await
    }

    #[tokio::test]
    async fn without_kvm_cloud_hypervisor_is_refused_to_who_asks_and_replaced_for_who_had_it() {
        if hypervisor::probe().is_ok()
            || qemu::program(Arch::host()).is_err()
            || env::os(env::BACKEND).is_some()
        {
            return crate::base::skip::skipped("it needs QEMU, no KVM and no FLEETBOX_BACKEND");
        }
        let refused = chosen(None, Some(Backend::CloudHypervisor)).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::BackendUnavailable);
        assert!(refused.hint_text().unwrap().contains("use qemu"), "{}", refused.report());
        for recorded in [None, Some(Backend::CloudHypervisor), Some(Backend::Qemu)] {
            let choice = chosen(recorded, None).await.unwrap();
            assert_eq!((choice.backend, choice.accel), (Backend::Qemu, Accel::Tcg));
            assert!(choice.note.unwrap().starts_with("no KVM: "));
        }
    }

    #[test]
    fn a_backend_is_refused_for_what_it_lacks() {
        if env::os(env::BACKEND).is_some() {
            crate::base::skip::skipped("FLEETBOX_BACKEND names a backend");
            return;
        }
        let needs = |needs: &[Capability]| needs.iter().copied().collect::<BTreeSet<_>>();
        let check = |asked, needs| {
            check_needs(
                WantedBackend { recorded: None, asked, network: None },
                Arch::host(),
                &needs,
            )
        };
        let lossy = needs(&[Capability::Snapshot, Capability::DiskLoss]);
        let refused = check(Some(Backend::CloudHypervisor), lossy.clone()).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Unsupported);
        assert!(refused.report().contains("lose unflushed writes"), "{}", refused.report());
        assert!(refused.hint_text().unwrap().contains("qemu"));
        check(Some(Backend::CloudHypervisor), needs(&[Capability::Snapshot])).unwrap();
        check(Some(Backend::Qemu), lossy.clone()).unwrap();
        check(Some(Backend::Fake), lossy.clone()).unwrap();
        assert_eq!(check(None, lossy.clone()).is_ok(), qemu::program(Arch::host()).is_ok());

        assert_eq!(preferred(true, &lossy), Backend::Qemu);
        assert_eq!(preferred(true, &needs(&[Capability::Snapshot])), Backend::CloudHypervisor);
        assert_eq!(preferred(false, &BTreeSet::new()), Backend::Qemu);
    }

    #[tokio::test]
    async fn cloud_hypervisor_emulates_nothing() {
        let other = match Arch::host() {
            Arch::X86_64 => Arch::Aarch64,
            Arch::Aarch64 => Arch::X86_64,
        };
        let error = check_kvm(other).unwrap_err();
        assert!(error.report().contains(&format!("does not emulate {other}")), "{error:?}");
    }
}
