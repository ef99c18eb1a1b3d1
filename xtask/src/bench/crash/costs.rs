//! Owns measuring what a crash test costs in the library, and whether its finding replays.

use std::cell::RefCell;

use fleetbox::testing::{CrashReplay, CrashTest};
use fleetbox::{Snapshot, Vm};

use super::{EXTRA, IMAGE, ROWS, SETUP, check, workload};
use crate::bench::report::{self, Bound, Row};
use crate::bench::sample::side_by_side;
use crate::bench::stage::{MEMORY_MIB, Stage, machine_name};
use crate::failure::{Failure, Outcome};
use crate::process;

/// The Pss in KiB of a process and all below it.
const MEMORY: &str = r"below() { cat /proc/$1/smaps_rollup; for child in $(pgrep -P $1); do [ $child = $$ ] || below $child; done; }
below $0 2>/dev/null | awk '/^Pss:/ { all += $2 } END { print all }'";

pub(super) fn memory_mib() -> Outcome<f64> {
    let kib =
        process::run(process::command("sh").args(["-c", MEMORY, &std::process::id().to_string()]))?;
    Ok(String::from_utf8_lossy(&kib.stdout)
        .trim()
        .parse::<f64>()
        .map_err(Failure::by("cannot read the memory"))?
        / 1024.0)
}

async fn machine() -> fleetbox::Result<Vm> {
    Box::pin(
        Vm::builder(machine_name("crash"))
            .image(IMAGE)
            .memory_mib(MEMORY_MIB)
            .disk_slots(1)
            .ephemeral(true)
            .warm(true)
            .start(),
    )
    .await
}

pub(in crate::bench) fn costs(stage: &Stage) -> Outcome<Vec<Row>> {
    let test = || CrashTest::new().on_progress(report::progress);
    let (_, (vm, found)) = stage.timed(async {
        let vm = machine().await?;
        test()
            .run_shell(&vm, SETUP, &workload("", 3), &check())
            .await
            .map(|report| (vm, report.finding))
    })?;
    let name = found.ok_or_else(|| Failure::new("SQLite's last commit is not lost"))?.name;
    let mut replayed = 0.0;
    for _ in 0..10 {
        let report =
            stage.timed(async { CrashReplay::find(&name).await?.run_shell(None).await })?.1;
        replayed += f64::from(report.finding.is_some());
    }
    Snapshot::find(&name)?.remove()?;

    let (checks, memory) = (std::cell::Cell::new(0), RefCell::new(Vec::new()));
    let many = test().max_states(1000).run(
        &vm,
        async |vm| vm.ssh(SETUP).await.map(drop),
        async |_, marks| marks.shell(&workload(EXTRA, 100)).await,
        async |vm, marks| {
            checks.update(|checks| checks + 1);
            memory.borrow_mut().extend(matches!(checks.get(), 100 | 1000).then(memory_mib));
            assert!(vm.ssh(ROWS).await?.parse().is_ok_and(|rows: usize| rows >= marks.len()));
            Ok(())
        },
    );
    let many = stage.timed(many)?.1;
    let [at_100, at_1000] = memory.take().into_iter().collect::<Outcome<Vec<_>>>()?[..] else {
        return Err(Failure::new(format!("too few states: {many}")));
    };

    // One process makes all commits, so that the disk has the largest share of the time.
    let commits = || {
        Ok(stage
            .timed(vm.ssh("yes 'insert into t values(1);' | head -n 200 | sqlite3 /data/db"))?
            .0)
    };
    let recorded = |_| {
        let recording = stage.timed(vm.disk("crash-test").record(stage.file("writes.log"), 256))?.1;
        let took = commits()?;
        stage.timed(recording.stop()).map(|_| took)
    };
    let recording = side_by_side(stage.runs(), recorded, |_| commits())?;
    stage.timed(vm.destroy())?;

    Ok(vec![
        Row::new(
            "crash-recording",
            (recording.0, Some(recording.1)),
            "s",
            Bound::TimesAsLong(1.2),
            stage.runs(),
            "200 commits, against no recording",
        ),
        Row::new(
            "crash-replays",
            (replayed, None),
            "of 10",
            Bound::Asked(10.0, 0.0),
            10,
            "replays that fail",
        ),
        Row::new(
            "crash-memory",
            (at_1000, Some(at_100)),
            "MiB",
            Bound::TimesAsLong(1.1),
            1,
            "all processes at state 1,000, against state 100",
        ),
    ])
}
