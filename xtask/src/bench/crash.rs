//! Owns measuring crash tests, with `sqlite3` in the small image of `./check`.

use std::cell::RefCell;

use fleetbox::testing::{CrashReplay, CrashTest};
use fleetbox::{Snapshot, Vm};

use super::report::{self, Bound, Row};
use super::sample::{alone, seconds, side_by_side};
use super::stage::{MEMORY_MIB, Stage, machine_name};
use crate::failure::{Failure, Outcome};
use crate::process;

const SETUP: &str = "sqlite3 /data/db 'create table t(x)'";
const ROWS: &str = "sqlite3 /data/db 'select count(*) from t'";
const EXTRA: &str = "pragma synchronous=EXTRA;";
/// The Pss in KiB of a process and all below it.
const MEMORY: &str = r"below() { cat /proc/$1/smaps_rollup; for child in $(pgrep -P $1); do [ $child = $$ ] || below $child; done; }
below $0 2>/dev/null | awk '/^Pss:/ { all += $2 } END { print all }'";

fn workload(pragma: &str, commits: u32) -> String {
    format!(
        "for n in $(seq {commits}); do sqlite3 /data/db '{pragma} insert into t values(1)'; mark $n; done"
    )
}

fn memory_mib() -> Outcome<f64> {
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
            .image("debian-12-small")
            .memory_mib(MEMORY_MIB)
            .disk_slots(1)
            .ephemeral(true)
            .warm(true)
            .start(),
    )
    .await
}

pub(super) fn crash(stage: &Stage) -> Outcome<Vec<Row>> {
    let test = || CrashTest::new().on_progress(report::progress);
    stage.timed(async { machine().await?.destroy().await })?;
    let (found_s, (vm, found)) = stage.timed(async {
        let vm = machine().await?;
        test()
            .run_shell(&vm, SETUP, &workload("", 3), &format!("[ $({ROWS}) -ge $(wc -l) ]"))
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
    let cut_and_boot = async || {
        vm.power_cut().await?;
        vm.power_on().await?;
        vm.ssh(&format!("sudo mount /dev/disk/by-id/virtio-crash-test /data && {ROWS}")).await
    };
    stage.timed(vm.ssh("sync"))?;
    let boot_s = alone(stage.runs_or(3), |_| Ok(stage.timed(cut_and_boot())?.0))?;
    stage.timed(vm.destroy())?;

    let rates = (60_000.0 / seconds(many.checking), Some(60.0 / boot_s));
    Ok(vec![
        Row::new(
            "crash-states",
            rates,
            "/min",
            Bound::ShareOf(20.0),
            1,
            "1,000 states, against a power cut and a boot",
        ),
        Row::new(
            "crash-recording",
            (recording.0, Some(recording.1)),
            "s",
            Bound::TimesAsLong(1.2),
            stage.runs(),
            "200 commits, against no recording",
        ),
        Row::new(
            "crash-found",
            (found_s, None),
            "s",
            Bound::AtMost(300.0),
            1,
            "from a warm start to the shrunk finding",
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
