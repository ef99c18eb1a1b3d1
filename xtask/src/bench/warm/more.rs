//! Owns further measurements of forks: three at once, their memory, the pause during a snapshot, and `fleetbox run`.

use std::path::PathBuf;
use std::time::Instant;

use fleetbox::{Cluster, Vm};

use super::super::report::{Bound, Row};
use super::super::sample::{alone, seconds, side_by_side};
use super::super::stage::{IMAGE, MEMORY_MIB, Stage, machine_name};
use super::{CPUS, builder, ready, started};
use crate::failure::{Failure, Outcome};
use crate::process;

const RUNS: usize = 7;

pub(in crate::bench) fn three(stage: &Stage) -> Outcome<Vec<Row>> {
    ready(stage)?;
    let cluster = |run: usize, size: usize| {
        stage.wait(async move {
            let name = machine_name(&format!("all{size}of{run}x"));
            let began = Instant::now();
            let cluster = Cluster::builder(&name)
                .size(size)
                .image(IMAGE)
                .memory_mib(MEMORY_MIB)
                .cpus(CPUS)
                .warm(true)
                .every(|vm| vm.ephemeral(true))
                .start()
                .await?;
            let outputs = cluster.iter().map(|vm| async move { vm.ssh("uname").await.map(drop) });
            for output in outputs.map(tokio::spawn).collect::<Vec<_>>() {
                output.await.map_err(|e| Failure::new(e.to_string()))??;
            }
            let took = began.elapsed();
            cluster.destroy().await?;
            Ok(seconds(took))
        })
    };
    let runs = stage.runs_or(RUNS);
    let (three, one) = side_by_side(runs, |run| cluster(run, 3), |run| cluster(run, 1))?;
    let note = "a cluster of three made warm, until each had its first output, against one of one";
    let bound = Bound::TimesAsLong(2.2);
    Ok(vec![Row::new("fork-three", (three, Some(one)), "s", bound, runs, note)])
}

pub(in crate::bench) fn memory(stage: &Stage) -> Outcome<Vec<Row>> {
    ready(stage)?;
    let (cold, fork) = stage.wait(async {
        let cold = builder(&machine_name("coldx")).start().await?;
        cold.ssh("uname").await?;
        let cold_mib = pss_mib(&cold)?;
        cold.destroy().await?;
        let (first, _) = started(&machine_name("onex")).await?;
        let (second, _) = started(&machine_name("twox")).await?;
        let fork_mib = pss_mib(&second)?;
        first.destroy().await?;
        second.destroy().await?;
        Ok((cold_mib, fork_mib))
    })?;
    let note = "Pss of the monitor right after its first output: the second of two forks, against a \
                machine that was booted";
    let bound = Bound::TimesAsLong(0.6);
    Ok(vec![Row::new("fork-memory", (fork, Some(cold)), "MiB", bound, 1, note)])
}

/// The memory of the VM's VMM in MiB, where shared pages count in proportion (Pss).
fn pss_mib(vm: &Vm) -> Outcome<f64> {
    let seed = vm.console_path().with_file_name("seed.img").display().to_string();
    let processes = std::fs::read_dir("/proc").map_err(Failure::io("list", "/proc".as_ref()))?;
    let is_vmm = |process: &PathBuf| {
        let told = std::fs::read(process.join("cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&told).contains(&seed)
    };
    let vmm = processes.flatten().map(|entry| entry.path()).find(is_vmm);
    let kib = vmm.and_then(|vmm| super::super::sample::pss_kib(&vmm));
    let unknown = || Failure::new(format!("the memory of {}'s monitor is unknown", vm.name()));
    kib.map(|kib| kib / 1024.0).ok_or_else(unknown)
}

pub(in crate::bench) fn run(stage: &Stage) -> Outcome<Vec<Row>> {
    ready(stage)?;
    let cli = stage.cli()?;
    let (memory, cpus) = (MEMORY_MIB.to_string(), CPUS.to_string());
    let command = |_| {
        let mut run = process::command(cli);
        run.args(["run", "--quiet", "--image", IMAGE, "--memory", &memory, "--cpus", &cpus]);
        Ok(seconds(process::time(run.args(["--", "true"]))?))
    };
    // The command and the library use the same golden snapshot.
    alone(1, command)?;
    let start = |run: usize| {
        stage.wait(async {
            let (vm, took) = started(&machine_name(&format!("peer{run}x"))).await?;
            vm.destroy().await?;
            Ok(seconds(took))
        })
    };
    let runs = stage.runs_or(RUNS);
    let (command, start) = side_by_side(runs, command, start)?;
    let note = "the whole command, its machine gone at the end, against a warm start to its first \
                output by the library";
    let bound = Bound::TimesAsLong(1.2);
    Ok(vec![Row::new("fork-run", (command, Some(start)), "s", bound, runs, note)])
}
