//! Measures warm starts, which restore a golden snapshot instead of booting.
//!
//! The peer is plain QEMU restoring the same snapshot (`plain_restore`), on a network that `bridge` creates. That needs
//! root.

mod bridge;
mod plain_restore;

use std::time::Instant;

use fleetbox::VmBuilder;

use self::plain_restore::PlainRestore;
use super::context::{BenchContext, CPUS, IMAGE, MEMORY_MIB, vm_builder, vm_name};
use super::report::{Bound, Row};
use super::sample::{Figures, alone, seconds, side_by_side};
use crate::failure::Outcome;
use crate::process;

const RUNS: usize = 9;
const FULL_BOOT_RUNS: usize = 2;

/// Compares a warm start with plain QEMU, and with a full boot of the same VM.
pub(super) fn start(context: &BenchContext) -> Outcome<Vec<Row>> {
    let plain_qemu = prepare_plain_qemu(context)?;
    let image = context.image()?;

    let ours = |run| time_start(context, warm_vm(&format!("warm{run}x")));
    let peer = |_| plain_qemu.time_start(context, &image).map(seconds);
    let runs = context.runs_or(RUNS);
    let against_qemu = side_by_side(runs, ours, peer)?;
    plain_qemu.close()?;

    let full_boot = |run| time_start(context, vm_builder(&vm_name(&format!("cold{run}x"))));
    let boot_runs = context.runs_or(FULL_BOOT_RUNS);
    let against_boot = Figures::pair(against_qemu.ours, alone(boot_runs, full_boot)?);

    let qemu_note = "a warm start from an existing golden snapshot and vm.ssh(\"uname\"), against plain QEMU \
        restoring the same files and one OpenSSH command; plain QEMU's guest keeps the snapshot's name, keys and clock";
    let boot_note = "the same warm start, against a full boot of the same VM with fleetbox";
    let boot_bound = Bound::TimesAsLong(1.0 / 12.0);
    Ok(vec![
        Row::new("fork-start", against_qemu, "s", Bound::TimesAsLong(1.15), runs, qemu_note),
        Row::new("fork-start-of-cold", against_boot, "s", boot_bound, boot_runs, boot_note),
    ])
}

/// Compares a whole `fleetbox test`, which includes its verdict, with plain QEMU's restore and one login.
pub(super) fn test_through_agent(context: &BenchContext) -> Outcome<Vec<Row>> {
    let cli = context.cli()?;
    let plain_qemu = prepare_plain_qemu(context)?;
    let image = context.image()?;

    let ours = |_| {
        let mut test = process::command(cli);
        test.args(["test", "--strict"]).arg(format!("--image={IMAGE}"));
        test.arg(format!("--cpus={CPUS}")).arg(format!("--memory={MEMORY_MIB}"));
        test.args(["--via=agent", "--", "fleetbox", "exec", "vm", "--", "true"]);
        process::time(&mut test).map(seconds)
    };
    let peer = |_| plain_qemu.time_start(context, &image).map(seconds);
    let runs = context.runs_or(RUNS);
    let figures = side_by_side(runs, ours, peer)?;
    plain_qemu.close()?;

    let note = "`test --via agent` with one command and its verdict, against plain QEMU's restore and one OpenSSH command";
    Ok(vec![Row::new("agent-test", figures, "s", Bound::TimesAsLong(1.0), runs, note)])
}

fn warm_vm(label: &str) -> VmBuilder {
    vm_builder(&vm_name(label)).warm(true)
}

/// Starts a VM, and returns the seconds until the output of its first command. Destroying the VM is not counted.
fn time_start(context: &BenchContext, builder: VmBuilder) -> Outcome<f64> {
    context.block_on(async {
        let began = Instant::now();
        let vm = builder.start().await?;
        vm.ssh("uname").await?;
        let took = began.elapsed();
        vm.destroy().await?;
        Ok(seconds(took))
    })
}

/// Copies the arguments and files of a warm start for plain QEMU.
fn prepare_plain_qemu(context: &BenchContext) -> Outcome<PlainRestore> {
    context.image()?;
    // The first start creates the golden snapshot if there is none.
    time_start(context, warm_vm("firstx"))?;

    let model = context.block_on(async {
        let vm = warm_vm("modelx").start().await?;
        vm.ssh("uname").await?;
        Ok(vm)
    })?;
    let plain_qemu = PlainRestore::copy_from(context, &model)?;
    context.block_on(async { Ok(model.destroy().await?) })?;
    Ok(plain_qemu)
}
