//! Checks that time and memory grow at most linearly: with the members of a cluster, and with the stored VMs.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::report::{Bound, Row};
use super::sample::{alone, ms, seconds};
use super::stage::{IMAGE, Stage, machine_name};
use crate::failure::{Failure, Outcome};
use crate::process;

/// Each row compares a size with a tenth of it.
const LINEAR: Bound = Bound::TimesAsLong(10.0);
const FORKS: [usize; 2] = [3, 30];
const STORED_VMS: [usize; 2] = [100, 1000];
/// How many stored VMs are created at once.
const BATCH: usize = 50;

#[derive(Clone, Copy)]
struct Cost {
    time: f64,
    memory_mib: f64,
}

fn rows(
    name: &str,
    [small, large]: [Cost; 2],
    unit: &'static str,
    runs: usize,
    note: &str,
) -> [Row; 2] {
    let times = (large.time, Some(small.time));
    let memory = (large.memory_mib, Some(small.memory_mib));
    [
        Row::new(&format!("{name}-time"), times, unit, LINEAR, runs, note),
        Row::new(&format!("{name}-memory"), memory, "MiB", LINEAR, 1, ""),
    ]
}

pub(super) fn forks(stage: &Stage) -> Outcome<Vec<Row>> {
    stage.image()?;
    let cli = stage.debug_build()?.join("fleetbox");
    // The first start creates the golden snapshot.
    start_forks(&cli, 1)?;
    let costs = [start_forks(&cli, FORKS[0])?, start_forks(&cli, FORKS[1])?];
    let note = "`up --warm --lean` of 30 members against 3; the memory is the PSS of their VMMs and holder";
    Ok(rows("scale-forks", costs, "s", 1, note).into())
}

fn start_forks(cli: &Path, count: usize) -> Outcome<Cost> {
    let cluster = machine_name("scale");
    let line =
        format!("up {cluster} -n {count} --image {IMAGE} --warm --lean --cpus 1 --memory 256");
    let took = process::time(process::command(cli).args(line.split(' ')));
    let memory_mib = pss_mib_of(&cluster);
    let removed = process::run(process::command(cli).args(["rm", "-f", &cluster]));
    let cost = Cost { time: seconds(took?), memory_mib: memory_mib? };
    removed.map(|_| cost)
}

/// The memory of all processes with `word` in their command line. Shared pages count in proportion.
fn pss_mib_of(word: &str) -> Outcome<f64> {
    let processes = std::fs::read_dir("/proc").map_err(Failure::io("list", "/proc".as_ref()))?;
    let mut kib = 0.0;
    for process in processes.flatten().map(|entry| entry.path()) {
        // A process may end at any moment.
        let line = std::fs::read(process.join("cmdline")).unwrap_or_default();
        if String::from_utf8_lossy(&line).contains(word) {
            kib += super::sample::pss_kib(&process).unwrap_or_default();
        }
    }
    if kib == 0.0 {
        Err(Failure::new(format!("{word} has no processes")))
    } else {
        Ok(kib / 1024.0)
    }
}

/// A state directory with stopped VMs of the fake backend, so that all costs are fleetbox's own.
struct Store {
    cli: PathBuf,
    home: PathBuf,
    vm_count: usize,
}

impl Store {
    fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = process::command(program);
        command.env("FLEETBOX_HOME", &self.home).env("FLEETBOX_BACKEND", "fake");
        command
    }

    fn fill(&mut self, stage: &Stage, vm_count: usize) -> Outcome<()> {
        while self.vm_count < vm_count {
            stage.check_interrupted()?;
            // With a letter at the end of its name, each VM is a cluster of its own.
            let numbers = self.vm_count..self.vm_count + BATCH;
            let names: Vec<String> = numbers.map(|number| format!("vm{number}x")).collect();
            let started =
                process::run(self.command(&self.cli).args(["up", "--memory", "256"]).args(&names));
            let stopped = process::run(self.command(&self.cli).arg("down").args(&names));
            started.and(stopped)?;
            self.vm_count += BATCH;
        }
        Ok(())
    }

    /// This needs GNU time.
    fn cost(&self, line: &str, runs: usize) -> Outcome<Cost> {
        let time =
            alone(runs, |_| process::time(self.command(&self.cli).args(line.split(' '))).map(ms))?;
        let mut measured = self.command("time");
        let output =
            process::run(measured.args(["-f", "%M"]).arg(&self.cli).args(line.split(' ')))?;
        let said = String::from_utf8_lossy(&output.stderr);
        let kib = said.lines().last().unwrap_or_default().parse::<f64>();
        Ok(Cost {
            time,
            memory_mib: kib.map_err(Failure::by("cannot read what time printed"))? / 1024.0,
        })
    }
}

pub(super) fn stored(stage: &Stage) -> Outcome<Vec<Row>> {
    const START: &str = "run --memory 256 -- true";
    let cli = stage.debug_build()?.join("fleetbox");
    let mut store = Store { cli, home: stage.file("stored"), vm_count: 0 };
    let runs = stage.runs();
    store.fill(stage, STORED_VMS[0])?;
    // The first start creates the golden snapshot.
    store.cost(START, 1)?;
    let small_list = store.cost("ls", runs)?;
    let small_start = store.cost(START, runs)?;
    store.fill(stage, STORED_VMS[1])?;
    let list = [small_list, store.cost("ls", runs)?];
    let start = [small_start, store.cost(START, runs)?];
    let note = "1,000 stopped fake VMs against 100; the memory is the command's peak RSS";
    Ok([rows("scale-ls", list, "ms", runs, note), rows("scale-start", start, "ms", runs, note)]
        .concat())
}
