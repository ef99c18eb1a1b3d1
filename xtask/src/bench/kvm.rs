//! Measures a full boot on KVM with fleetbox and cloud-hypervisor. One peer is fleetbox with QEMU, which compares the
//! VMMs. The other is cloud-hypervisor without fleetbox, which shows fleetbox's own overhead.

use std::cell::RefCell;
use std::time::Instant;

use fleetbox::Backend;
use fleetbox::host::Verdict;

use super::context::{BenchContext, vm_builder, vm_name};
use super::plain_vmm::{NAMESPACE_TAP, PlainVm};
use super::report::{Bound, Row};
use super::sample::{Figures, in_rotation, seconds};
use crate::failure::{Failure, Outcome};

const RUNS: usize = 3;
const QEMU_NOTE: &str = "vm.start and vm.ssh(\"uname\") of a new VM on KVM, cloud-hypervisor against \
    QEMU, all else the same";
const PLAIN_NOTE: &str = "the same against plain cloud-hypervisor with the same arguments, kernel, \
    initrd and seed on a new disk, its tap in a namespace of its own, polled with ssh";

/// The result of one boot with fleetbox.
struct TimedBoot {
    /// The time until the first command's output.
    seconds: f64,
    /// What is needed to repeat the boot without fleetbox.
    plain_vm: PlainVm,
}

pub(super) fn boots(context: &BenchContext) -> Outcome<Vec<Row>> {
    require_kvm(context)?;
    let image = context.image()?;

    // The plain VMM uses the files of fleetbox's latest boot, so one boot has to precede the measurement.
    let plain_vm = RefCell::new(time_boot(context, Backend::CloudHypervisor)?.plain_vm);
    let ours = |_| {
        let boot = time_boot(context, Backend::CloudHypervisor)?;
        plain_vm.replace(boot.plain_vm);
        Ok(boot.seconds)
    };
    let qemu = |_| Ok(time_boot(context, Backend::Qemu)?.seconds);
    let plain = |_| plain_vm.borrow().boot_in_namespace(&image).map(seconds);
    let runs = context.runs_or(RUNS);
    let [ours_s, qemu_s, plain_s] = in_rotation(runs, [&ours, &qemu, &plain])?;

    let against_qemu = Figures::pair(ours_s, qemu_s);
    let against_plain = Figures::pair(ours_s, plain_s);
    Ok(vec![
        Row::new("kvm/start", against_qemu, "s", Bound::TimesAsLong(1.0), runs, QEMU_NOTE),
        Row::new("kvm/overhead", against_plain, "s", Bound::TimesAsLong(1.05), runs, PLAIN_NOTE),
    ])
}

fn require_kvm(context: &BenchContext) -> Outcome<()> {
    match context.kvm_check()? {
        Some(check) if check.verdict == Verdict::Good => Ok(()),
        Some(check) => Err(Failure::new(format!("no KVM: {}", check.detail))),
        None => Err(Failure::new("no KVM: doctor does not check it")),
    }
}

fn time_boot(context: &BenchContext, backend: Backend) -> Outcome<TimedBoot> {
    let name = vm_name(&format!("kvm-{backend}x"));
    let boot = context.block_on(async {
        let builder = vm_builder(&name).backend(backend);
        let began = Instant::now();
        let vm = builder.start().await?;
        vm.ssh("uname").await?;
        let seconds = seconds(began.elapsed());
        Ok(TimedBoot { seconds, plain_vm: PlainVm::copy_from(context, &vm, NAMESPACE_TAP)? })
    });
    context.destroy_if_exists(&name)?;
    boot
}
