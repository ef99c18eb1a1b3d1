//! Owns the measurements on a working KVM: cloud-hypervisor with fleetbox in comparison with QEMU with fleetbox, and
//! with cloud-hypervisor alone.

use std::cell::RefCell;
use std::time::Instant;

use fleetbox::host::{Verdict, check};
use fleetbox::{Backend, Vm};

use super::context::{BenchContext, IMAGE, MEMORY_MIB, vm_name};
use super::plain_vmm::{NAMESPACE_TAP, PlainVm};
use super::report::{Bound, Row};
use super::sample::{in_rotation, seconds};
use crate::failure::{Failure, Outcome};

const RUNS: usize = 3;
const START: &str = "vm.start and vm.ssh(\"uname\") of a new machine on KVM, cloud-hypervisor against \
    QEMU, all else the same";
const BARE: &str = "the same against a cloud-hypervisor of the same arguments, kernel, initrd and \
    seed on a new disk, its tap in a namespace of its own, polled with ssh";

pub(super) fn kvm(stage: &BenchContext) -> Outcome<Vec<Row>> {
    needs_kvm(stage)?;
    let image = stage.image()?;
    let kept = RefCell::new(None);
    let ours = |_| {
        let (took, files) = boot(stage, Backend::CloudHypervisor)?;
        *kept.borrow_mut() = Some(files);
        Ok(took)
    };
    let qemu = |_| Ok(boot(stage, Backend::Qemu)?.0);
    // The boot without fleetbox needs the files of a fleetbox machine, so one starts before the measurement.
    ours(0)?;
    let bare = |_| {
        let kept = kept.borrow();
        let kept: &PlainVm =
            kept.as_ref().ok_or_else(|| Failure::new("no machine to boot again"))?;
        Ok(seconds(kept.boot_in_namespace(&image)?))
    };
    let runs = stage.runs_or(RUNS);
    let [ours, qemu, bare] = in_rotation(runs, [&ours, &qemu, &bare])?;
    let row = |name, peer, most, note| {
        Row::new(name, (ours, Some(peer)), "s", Bound::TimesAsLong(most), runs, note)
    };
    Ok(vec![row("kvm/start", qemu, 1.0, START), row("kvm/overhead", bare, 1.05, BARE)])
}

fn needs_kvm(stage: &BenchContext) -> Outcome<()> {
    let checks = stage.wait(async { Ok(check().await) })?;
    match checks.iter().find(|check| check.name == "kvm") {
        Some(kvm) if kvm.verdict == Verdict::Good => Ok(()),
        kvm => {
            let why = kvm.map_or("doctor does not check it", |kvm| &kvm.detail);
            Err(Failure::new(format!("no KVM: {why}")))
        }
    }
}

/// Boots a new machine to its first output. Returns how many seconds it took, and its files.
fn boot(stage: &BenchContext, backend: Backend) -> Outcome<(f64, PlainVm)> {
    let name = vm_name(&format!("kvm-{backend}x"));
    let booted = stage.wait(async {
        let builder = Vm::builder(&name).image(IMAGE).memory_mib(MEMORY_MIB).cpus(2);
        let began = Instant::now();
        let vm = builder.backend(backend).ephemeral(true).start().await?;
        vm.ssh("uname").await?;
        Ok((seconds(began.elapsed()), PlainVm::copy_from(stage, &vm, NAMESPACE_TAP)?))
    });
    // The machine ends because nobody holds it; this waits until it has ended.
    if let Ok(vm) = Vm::find(&name) {
        stage.wait(async { Ok(vm.destroy().await?) })?;
    }
    booted
}
