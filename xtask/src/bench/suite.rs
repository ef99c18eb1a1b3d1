//! Owns measuring what a suite waits for besides its bodies: the fork of a setup, its snapshot and a failure's bundle.

use std::cell::Cell;
use std::time::Instant;

use fleetbox::testing::{Setup, Test};
use fleetbox::{Cluster, Vm, wait};

use super::report::{Bound, Row};
use super::sample::{alone, seconds, side_by_side};
use super::stage::{Stage, machine_name};
use crate::failure::{Failure, Outcome};

async fn serve(vm: Vm) -> fleetbox::Result<()> {
    vm.ssh("sudo apt-get update && sudo apt-get install -y --no-install-recommends nginx").await?;
    vm.wait(wait::port(80)).await
}

/// Runs a test whose body returns what it has measured.
pub(super) fn measured(
    test: Test,
    body: impl AsyncFnOnce(Vm) -> fleetbox::Result<f64>,
) -> Outcome<f64> {
    let result = Cell::new(None);
    test.run(async |vm| body(vm).await.map(|value| result.set(Some(value))))?;
    result.get().ok_or_else(|| Failure::new("the test was skipped"))
}

pub(super) fn suite(stage: &Stage) -> Outcome<Vec<Row>> {
    let (runs, test) = (stage.runs(), || Test::new("bench::suite"));
    let to_body = |test: Test| {
        stage.check_interrupted()?;
        let began = Instant::now();
        measured(test, async |_| Ok(seconds(began.elapsed())))
    };
    let forked = |_| to_body(test().setup(Setup::new("serve", "1", serve)));
    alone(1, forked)?;
    let (forked, plain) = side_by_side(runs, forked, |_| to_body(test()))?;
    let save = alone(runs, |_| {
        measured(test(), async |vm| {
            let began = Instant::now();
            let (saved, took) = (vm.snapshot(&machine_name("suite")).await?, began.elapsed());
            saved.remove().map(|()| seconds(took))
        })
    })?;
    let bundle = alone(runs, |_| {
        let failed = test().run(async |_: Cluster| Err(Instant::now()));
        failed
            .err()
            .map(|at| seconds(at.elapsed()))
            .ok_or_else(|| Failure::new("the test was skipped"))
    })?;
    let row = |name, values, bound, note| Row::new(name, values, "s", bound, runs, note);
    Ok(vec![
        row(
            "suite-setup",
            (forked, Some(plain)),
            Bound::TimesAsLong(1.1),
            "to the body of a test whose set-up installs nginx, against one without",
        ),
        row(
            "suite-save",
            (save, None),
            Bound::AtMost(3.0),
            "a snapshot of a test's machine, from the call to its return",
        ),
        row(
            "suite-bundle",
            (bundle, None),
            Bound::AtMost(5.0),
            "from the failure of a body with three machines to the test's end",
        ),
    ])
}
