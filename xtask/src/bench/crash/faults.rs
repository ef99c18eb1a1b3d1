//! Owns measuring a crash test's runs with I/O errors: the time of one, and the memory over many.

use std::cell::{Cell, RefCell};
use std::time::Instant;

use fleetbox::Vm;
use fleetbox::testing::{CrashModel, CrashTest, IoFault};

use super::costs::memory_mib;
use super::{EXTRA, IMAGE, ROWS, SETUP};
use crate::bench::report::{self, Bound, Row};
use crate::bench::sample::{median, seconds};
use crate::bench::stage::{Stage, machine_name};
use crate::failure::{Failure, Outcome};

const TIMED_RUNS: usize = 8;

async fn lean_vm() -> fleetbox::Result<Vm> {
    let vm = Vm::builder(machine_name("faults")).image(IMAGE).cpus(1).memory_mib(768);
    Box::pin(vm.lean(true).disk_slots(1).ephemeral(true).start()).await
}

/// Checks as few crash states as it can before it turns to the faults.
fn failing_writes(faults: usize) -> CrashTest {
    let test = CrashTest::new().on_progress(report::progress).models([CrashModel::Lazy]);
    test.max_states(1).io_errors([IoFault::Write]).max_faults(faults)
}

/// The time between two starts of the workload is all that one run costs.
pub(in crate::bench) fn time(stage: &Stage) -> Outcome<Vec<Row>> {
    let workload =
        format!("for n in 1 2 3; do sqlite3 /data/db '{EXTRA} insert into t values(1)'; done");
    let vm = stage.timed(lean_vm())?.1;
    stage.timed(vm.ssh(&format!("sudo install -d -o $USER /data && {SETUP}")))?;
    let snapshot = stage.timed(vm.snapshot(&machine_name("plain")))?.1;
    let plain_run = async || {
        let fork = snapshot.fork(machine_name("fork"))?.ephemeral(true);
        let fork = Box::pin(fork.start()).await?;
        fork.ssh(&workload).await?;
        fork.ssh(ROWS).await?;
        fork.destroy().await
    };
    let half_of_plain_runs = || (0..TIMED_RUNS / 2).map(|_| Ok(stage.timed(plain_run())?.0));
    let mut plain = half_of_plain_runs().collect::<Outcome<Vec<_>>>()?;

    let starts = RefCell::new(Vec::new());
    stage.timed(vm.ssh("rm /data/db"))?;
    let test = failing_writes(TIMED_RUNS + 1).forks(1).run_all(
        &vm,
        async |vm| vm.ssh(SETUP).await.map(drop),
        async |vm, _| {
            starts.borrow_mut().push(Instant::now());
            vm.ssh(&workload).await.map(drop)
        },
        async |vm, _| vm.ssh(ROWS).await.map(drop),
    );
    report::progress(&stage.timed(test)?.1.to_string());
    plain.extend(half_of_plain_runs().collect::<Outcome<Vec<_>>>()?);
    snapshot.remove()?;

    // The first two runs have no fault.
    let mut ours: Vec<_> = starts.take()[2..].windows(2).map(|it| seconds(it[1] - it[0])).collect();
    let medians = (median(&mut ours), Some(median(&mut plain)));
    let note =
        "a run with a failing write and both checks, against a fork, the workload and the check";
    Ok(vec![Row::new("crash-fault-time", medians, "s", Bound::TimesAsLong(1.5), TIMED_RUNS, note)])
}

pub(in crate::bench) fn memory(stage: &Stage) -> Outcome<Vec<Row>> {
    let write = "dd if=/dev/zero of=/data/f bs=4k count=200 oflag=dsync conv=notrunc";
    let vm = stage.timed(lean_vm())?.1;
    let runs = Cell::new(0);
    let memory = RefCell::new(Vec::new());
    let test = failing_writes(200).forks(1).run_all(
        &vm,
        async |vm| vm.ssh(write).await.map(drop),
        async |vm, _| {
            runs.update(|runs| runs + 1);
            memory.borrow_mut().extend(matches!(runs.get(), 20 | 200).then(memory_mib));
            vm.ssh(write).await.map(drop)
        },
        async |_, _| Ok(()),
    );
    let report = stage.timed(test)?.1;
    let [at_20, at_200] = memory.take().into_iter().collect::<Outcome<Vec<_>>>()?[..] else {
        return Err(Failure::new(format!("too few runs: {report}")));
    };
    let note = "all processes at run 200, against run 20";
    Ok(vec![Row::new(
        "crash-fault-memory",
        (at_200, Some(at_20)),
        "MiB",
        Bound::TimesAsLong(1.1),
        1,
        note,
    )])
}
