//! Owns measuring a warm start, in comparison with bare QEMU that restores the same machine, and with a cold boot of
//! the same spec.

use std::time::Instant;

use super::super::context::{BenchContext, vm_name};
use super::super::report::{Bound, Row};
use super::super::sample::{alone, seconds, side_by_side};
use super::plain_restore::PlainRestore;
use super::{builder, ready, time_test, time_warm_start};
use crate::failure::Outcome;

const RUNS: usize = 9;
const COLD_RUNS: usize = 2;

/// Bare QEMU with the arguments and files of a warm start.
fn bare_peer(stage: &BenchContext) -> Outcome<PlainRestore> {
    ready(stage)?;
    let (vm, _) = stage.wait(time_warm_start(&vm_name("modelx")))?;
    let peer = PlainRestore::copy_from(stage, &vm)?;
    stage.wait(async { Ok(vm.destroy().await?) })?;
    Ok(peer)
}

pub(in crate::bench) fn test_through_agent(stage: &BenchContext) -> Outcome<Vec<Row>> {
    let cli = stage.cli()?;
    let peer = bare_peer(stage)?;
    let image = stage.image()?;
    let runs = stage.runs_or(RUNS);
    let ours = |_| time_test(cli, &["--via=agent"]);
    let (test, bare) = side_by_side(runs, ours, |_| Ok(seconds(peer.start(stage, &image)?)))?;
    peer.close()?;
    let note = "`test --via agent` with one command and its verdict, against bare QEMU's restore and one OpenSSH command";
    Ok(vec![Row::new("agent-test", (test, Some(bare)), "s", Bound::TimesAsLong(1.0), runs, note)])
}

pub(in crate::bench) fn start(stage: &BenchContext) -> Outcome<Vec<Row>> {
    let peer = bare_peer(stage)?;
    let image = stage.image()?;
    let ours = |run: usize| {
        stage.wait(async {
            let (vm, took) = time_warm_start(&vm_name(&format!("warm{run}x"))).await?;
            vm.destroy().await?;
            Ok(seconds(took))
        })
    };
    let runs = stage.runs_or(RUNS);
    let (warm, bare) = side_by_side(runs, ours, |_| Ok(seconds(peer.start(stage, &image)?)))?;
    peer.close()?;
    let cold_runs = stage.runs_or(COLD_RUNS);
    let cold = alone(cold_runs, |run| {
        stage.wait(async {
            let began = Instant::now();
            let vm = builder(&vm_name(&format!("cold{run}x"))).start().await?;
            vm.ssh("uname").await?;
            let took = began.elapsed();
            vm.destroy().await?;
            Ok(seconds(took))
        })
    })?;
    Ok(vec![
        Row::new(
            "fork-start",
            (warm, Some(bare)),
            "s",
            Bound::TimesAsLong(1.15),
            runs,
            "warm start and vm.ssh(\"uname\"), the golden machine being there, against bare QEMU \
             restoring the same files on a tap by ip, and one OpenSSH command; bare keeps the golden \
             machine's name, keys and clock",
        ),
        Row::new(
            "fork-start-of-cold",
            (warm, Some(cold)),
            "s",
            Bound::TimesAsLong(1.0 / 12.0),
            cold_runs,
            "the same warm start against our own cold boot of the same spec",
        ),
    ])
}
