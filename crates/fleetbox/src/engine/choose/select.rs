//! Chooses the backend and the acceleration for a VM.
//!
//! A backend is either *required* or chosen automatically. `FLEETBOX_BACKEND` requires one, and so can the caller of a
//! new VM. If a required backend is unusable, the start fails. An automatic choice may fall back to a slower backend or
//! to emulation, and then comes with a note that tells the user why.
//!
//! The *switch* is the userspace network, for hosts without network namespaces or tap devices.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;
use crate::engine::choose::network::best_kind;
use crate::engine::choose::program::{self, Necessity};
use crate::engine::choose::{qemu, vz};
use crate::holder::backend::fake_backend_disabled;
use crate::model::machine::{Accel, Backend, Capability, NetworkKind};
use crate::model::spec::{Arch, VmSpec};
use crate::store::paths::Paths;
use crate::sys::hypervisor;

/// How a VM will run.
#[derive(Debug, Clone)]
pub(crate) struct Choice {
    pub backend: Backend,
    /// The VMM's executable.
    pub program: PathBuf,
    pub accel: Accel,
    /// The cluster's network implementation.
    pub network: NetworkKind,
    /// Whether the start must stay on this backend, even if the image needs firmware that only QEMU has.
    pub only: bool,
    /// The backend to try if this VMM fails before its guest runs.
    pub next: Option<Backend>,
    /// Why this is not the best choice. It is shown once per start.
    pub note: Option<String>,
}

impl Choice {
    /// Whether the VM can be saved as a snapshot. On an Intel Mac, neither VMM supports that.
    pub(crate) fn can_save(&self) -> bool {
        let is_intel_mac = self.accel == Accel::Hvf && Arch::host() == Arch::X86_64;
        self.backend.capabilities().snapshot && !is_intel_mac
    }

    /// A choice on the default network, without a fallback or a note.
    pub(crate) fn of(backend: Backend, program: PathBuf, accel: Accel) -> Self {
        let network = NetworkKind::default();
        Self { backend, program, accel, network, only: false, next: None, note: None }
    }
}

/// What the VM's record and the caller say about the backend. `FLEETBOX_BACKEND` overrides both.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WantedBackend {
    /// The backend that the VM ran on before. It is preferred, but another may replace it, unless it is `vz`.
    pub recorded: Option<Backend>,
    /// The backend that the caller requires. It is ignored if the VM already exists.
    pub asked: Option<Backend>,
    /// The cluster's network implementation, if it is already known.
    pub network: Option<NetworkKind>,
}

/// Chooses the required backend, or else the best one that works here and supports the VM's `needs`.
///
/// On Linux, the order is cloud-hypervisor with KVM, QEMU with KVM, and QEMU's emulation. On a Mac, it is QEMU if that
/// is installed, because its code path is better tested, and otherwise Virtualization.framework (`vz`).
pub(crate) async fn choose(
    paths: &Paths,
    wanted: WantedBackend,
    arch: Arch,
    needs: &BTreeSet<Capability>,
    progress: &ProgressSink,
) -> Result<Choice> {
    check_needs(wanted, arch, needs)?;
    let network = wanted.network.unwrap_or_else(best_kind);
    let required = required_backend(wanted)?;

    // The first arm that matches wins, so the special cases come before the general ones. `vz` always uses the switch,
    // so its arms return early.
    let chosen = match (required, wanted.recorded) {
        // A new VM on a Mac without QEMU.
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
        // A new VM on a Mac with QEMU. `vz` is the fallback if it supports everything that the VM needs.
        (None, None) if vz::is_native(arch) => {
            let vz_fits = first_unmet_need(Backend::Vz, needs).is_none();
            qemu(arch).map(|chosen| Choice { next: vz_fits.then_some(Backend::Vz), ..chosen })
        }
        // cloud-hypervisor cannot use the switch, which leaves QEMU.
        (None, Some(Backend::CloudHypervisor) | None) if network == NetworkKind::Switch => {
            qemu(arch).map_err(|error| with_namespace_hint(error, arch))
        }
        (Some(Backend::CloudHypervisor), _) => {
            check_kvm(arch)?;
            let chosen = choose_cloud_hypervisor(paths, Necessity::Required, progress).await?;
            Ok(Choice { only: true, ..chosen })
        }
        // Prefer QEMU on aarch64. There, cloud-hypervisor 53 saves the interrupt controller state of vCPU 0 for every
        // vCPU, so forks can lose interrupts.
        (None, None) if arch == Arch::Aarch64 && qemu::program(arch).is_ok() => qemu(arch),
        // A VM that ran on cloud-hypervisor gets a fresh choice, so that it moves to QEMU if KVM or
        // cloud-hypervisor is no longer available. A VM that ran on QEMU stays there, since QEMU can always emulate.
        (None, Some(Backend::CloudHypervisor) | None) => best(paths, arch, needs, progress).await,
        (Some(Backend::Qemu), _) | (None, Some(Backend::Qemu)) => qemu(arch),
        (Some(Backend::Fake), _) | (None, Some(Backend::Fake)) => choose_fake(),
    };
    on_network(chosen?, network).await
}

/// Adds a second fix to the error about an unusable QEMU. A host with KVM but without user namespaces, such as a stock
/// Ubuntu 24.04, could also run cloud-hypervisor if namespaces were allowed.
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

/// The fallback for a choice whose VMM has `failed`, if there is a usable one.
pub(crate) async fn fallback(paths: &Paths, failed: &Choice, arch: Arch) -> Option<Choice> {
    match failed.next? {
        Backend::Vz => choose_vz(paths, WantedBackend::default(), arch).await.ok(),
        _ => on_network(qemu(arch).ok()?, failed.network).await.ok(),
    }
}

/// Sets the choice's network. The switch needs a recent enough QEMU, so that is checked here.
async fn on_network(choice: Choice, network: NetworkKind) -> Result<Choice> {
    if choice.backend == Backend::Qemu && network == NetworkKind::Switch {
        qemu::check_min_version(&choice.program).await?;
    }
    Ok(Choice { network, ..choice })
}

/// The first of the `needs` that the backend does not support.
fn first_unmet_need(backend: Backend, needs: &BTreeSet<Capability>) -> Option<Capability> {
    let capabilities = backend.capabilities();
    // The fake backend runs no guest and has no disks. It only serves to test coordination, so it accepts every VM.
    if !capabilities.guest {
        return None;
    }
    needs.iter().copied().find(|need| !capabilities.has(*need))
}

/// Fails unless a backend that may be used supports all the `needs`.
///
/// # Errors
/// [`ErrorKind::Unsupported`] if the caller asked for a backend that lacks something; [`ErrorKind::BackendUnavailable`]
/// if `FLEETBOX_BACKEND` names such a backend, or if the one that is needed is not installed.
pub(crate) fn check_needs(
    wanted: WantedBackend,
    arch: Arch,
    needs: &BTreeSet<Capability>,
) -> Result<()> {
    let Some(required) = required_backend(wanted)? else {
        // The choice is free. If the host's other backend lacks something, QEMU has to be installed.
        let other = if vz::is_native(arch) { Backend::Vz } else { Backend::CloudHypervisor };
        if let Some(need) = first_unmet_need(other, needs) {
            qemu::program(arch).map_err(|e| e.within(format!("only QEMU supports {need}")))?;
        }
        return Ok(());
    };

    let Some(need) = first_unmet_need(required, needs) else { return Ok(()) };
    if env::os(env::BACKEND).is_some() {
        let message =
            format!("FLEETBOX_BACKEND={required} selects a backend that does not support {need}");
        let error = Error::new(ErrorKind::BackendUnavailable, message);
        return Err(error.hint("unset it, or set it to qemu"));
    }
    Err(Error::new(ErrorKind::Unsupported, format!("{required} does not support {need}"))
        .hint("use qemu, or leave the backend unset so that fleetbox chooses a suitable one"))
}

/// The required backend, or else the recorded one. `None` means that the choice is automatic.
pub(crate) fn named(wanted: WantedBackend) -> Result<Option<Backend>> {
    Ok(required_backend(wanted)?.or(wanted.recorded))
}

/// The backend that the VM's options imply. On a Mac, only `vz` supports host-routable addresses and nested KVM.
pub(crate) fn implied(spec: &VmSpec, host_routable: bool) -> Option<Backend> {
    let needs_vz = (host_routable || spec.nested_virt) && vz::is_native(spec.arch);
    needs_vz.then_some(Backend::Vz)
}

/// The only backend that may be used, if there is such a requirement.
fn required_backend(wanted: WantedBackend) -> Result<Option<Backend>> {
    if let Some(name) = env::text(env::BACKEND)? {
        return Ok(Some(name.parse::<Backend>()?));
    }
    Ok(match wanted.recorded {
        // A `vz` VM cannot move: no other backend provides its NIC to the host, or can read its firmware variables.
        Some(Backend::Vz) => Some(Backend::Vz),
        Some(_) => None,
        None => wanted.asked,
    })
}

/// cloud-hypervisor if it can run this VM, and otherwise QEMU.
fn preferred(has_kvm: bool, needs: &BTreeSet<Capability>) -> Backend {
    let fits = has_kvm && first_unmet_need(Backend::CloudHypervisor, needs).is_none();
    if fits { Backend::CloudHypervisor } else { Backend::Qemu }
}

/// Chooses the preferred backend, and falls back to QEMU if cloud-hypervisor can be neither found nor downloaded.
async fn best(
    paths: &Paths,
    arch: Arch,
    needs: &BTreeSet<Capability>,
    progress: &ProgressSink,
) -> Result<Choice> {
    if preferred(check_kvm(arch).is_ok(), needs) == Backend::Qemu {
        return qemu(arch);
    }

    // If QEMU can take over, a download of cloud-hypervisor gets one attempt instead of delaying the start with
    // retries.
    let has_qemu = qemu::program(arch).is_ok();
    let necessity = if has_qemu { Necessity::Optional } else { Necessity::Required };
    let error = match choose_cloud_hypervisor(paths, necessity, progress).await {
        Ok(choice) => return Ok(Choice { next: has_qemu.then_some(Backend::Qemu), ..choice }),
        Err(error) => error,
    };

    // A mistake in the user's settings is reported rather than hidden by the fallback.
    if has_qemu && error.kind() != ErrorKind::InvalidSetting {
        let fallback = qemu(arch)?;
        let reason =
            format!("using QEMU because cloud-hypervisor is not available: {}", error.line());
        let note = match &fallback.note {
            Some(qemu_note) => format!("{reason}; {qemu_note}"),
            None => reason,
        };
        return Ok(Choice { note: Some(note), ..fallback });
    }

    // Neither backend is usable. If QEMU is installed but cannot run, that is a more useful error than being offline.
    if error.kind() == ErrorKind::Offline
        && let Err(qemu_error) = qemu::program(arch)
        && qemu_error.kind() != ErrorKind::BackendUnavailable
    {
        return Err(qemu_error);
    }
    Err(error)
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
        return Err(fake_backend_disabled());
    }
    Ok(Choice { only: true, ..Choice::of(Backend::Fake, "/bin/sh".into(), Accel::Tcg) })
}

/// QEMU, with hardware acceleration if that works.
pub(crate) fn qemu(arch: Arch) -> Result<Choice> {
    let program = qemu::program(arch)?;
    let (accel, note) = accel(arch);
    Ok(Choice { note, ..Choice::of(Backend::Qemu, program, accel) })
}

/// QEMU's emulation, for a guest that made no progress on KVM.
pub(crate) fn emulated(arch: Arch) -> Result<Choice> {
    Ok(Choice::of(Backend::Qemu, qemu::program(arch)?, Accel::Tcg))
}

/// The host's hardware acceleration if a probe shows that it works. Otherwise emulation, and a note with the reason.
pub(crate) fn accel(arch: Arch) -> (Accel, Option<String>) {
    if arch != Arch::host() {
        let note = format!("{arch} guests are emulated on this host, so expect them to be slow");
        return (Accel::Tcg, Some(note));
    }
    match hypervisor::probe() {
        Ok(()) => (hypervisor::ACCEL, None),
        Err(reason) => {
            let note = format!("no {}: {reason}; the guest is emulated", hypervisor::NAME);
            (Accel::Tcg, Some(note))
        }
    }
}

/// Fails unless KVM can run guests of this architecture, which cloud-hypervisor requires.
fn check_kvm(arch: Arch) -> Result<()> {
    let refused = |reason: &str| Error::new(ErrorKind::BackendUnavailable, reason);
    if arch != Arch::host() {
        let message = format!("cloud-hypervisor does not emulate {arch}");
        return Err(refused(&message).hint("use qemu"));
    }
    if hypervisor::ACCEL != Accel::Kvm {
        return Err(refused("cloud-hypervisor runs on Linux only").hint("use qemu"));
    }
    hypervisor::probe().map_err(|reason| {
        refused("cloud-hypervisor needs KVM")
            .because(&reason.to_string())
            .hint(format!("{}; or use qemu, which can emulate the guest", reason.hint()))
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
