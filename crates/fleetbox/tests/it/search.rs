//! Tests the steps of a fault search, and blackouts, on the fake backend.

use std::time::Duration;

use fleetbox::testing::FaultSearch;
use fleetbox::{Backend, Cluster, ErrorKind, FaultPlan, PlanKind, Result, State, TimelineEvent};

async fn three() -> Result<Cluster> {
    Cluster::builder(crate::unique("three"))
        .size(3)
        .memory_mib(256)
        .backend(Backend::Fake)
        .ephemeral(true)
        .start()
        .await
}

fn search(kinds: &[PlanKind]) -> FaultSearch {
    let ms = Duration::from_millis;
    FaultSearch::new(
        FaultPlan::builder(1)
            .kinds(kinds.to_vec())
            .over(ms(400))
            .mean_gap(ms(80))
            .mean_length(ms(50)),
    )
    .repeats(2)
}

#[tokio::test]
async fn a_failing_plan_is_shrunk_repeated_and_can_be_replayed() -> Result<()> {
    let cluster = three().await?;
    let weak = format!("{}-2", cluster.name());
    let report = search(&[PlanKind::Isolate, PlanKind::Blackout]).run(
        &cluster,
        async |_, _| Ok(()),
        async |fork, _| {
            let name = fork.vm(&weak)?.name().to_owned();
            let mut timeline = fork.timeline()?.into_iter();
            assert!(
                !timeline
                    .any(|it| it.event == TimelineEvent::PowerCut && it.vm.as_ref() == Some(&name)),
                "it was\noff"
            );
            Ok(())
        },
    );
    let report = report.await?;
    let plan = report.to_string().parse::<FaultPlan>()?;
    let found = report.finding.unwrap();
    let steps: Vec<_> = plan.steps().iter().map(|step| (step.at, step.fault.to_string())).collect();
    assert_eq!(steps, [(Duration::ZERO, format!("blackout {weak}"))]);
    assert!(found.drawn.steps().len() > 1 && found.history.to_json().contains("nemesis"));
    assert_eq!((found.failures, found.repeats), (2, 2));
    assert_eq!(
        cluster.vm(&weak)?.revert().await.unwrap_err().kind(),
        ErrorKind::NotFound,
        "the snapshot is left"
    );

    // A fork has other names.
    let snapshot = cluster.snapshot(&crate::unique("formed")).await?;
    let fork = snapshot.fork_cluster(crate::unique("fork"))?.ephemeral(true).start().await?;
    fork.run_plan(&plan).await?;
    fork.destroy().await.and(snapshot.remove()).and(cluster.destroy().await)
}

#[tokio::test]
async fn mistakes_of_a_search_are_no_findings() -> Result<()> {
    let cluster = three().await?;
    let hangs = search(&[PlanKind::Isolate]).timeout(Duration::from_millis(50));
    let error = hangs
        .run(&cluster, async |_, _| std::future::pending().await, async |_, _| Ok(()))
        .await
        .unwrap_err();
    assert!(
        error.report().starts_with("the run without faults fails\nthe workload did not finish"),
        "{error:?}"
    );
    let error = search(&[PlanKind::TornCut])
        .run(&cluster, async |_, _| Ok(()), async |_, _| Ok(()))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported);
    cluster.destroy().await
}

#[tokio::test]
async fn a_blackout_cuts_all_before_any_has_ended() -> Result<()> {
    let cluster = three().await?;
    let vms = cluster.vms();
    cluster.blackout([vms[0].name(), vms[1].name()]).await?;
    let words: Vec<_> = cluster.timeline()?.iter().map(|entry| entry.event.word()).collect();
    assert!(
        words.ends_with(&[
            TimelineEvent::PowerCut.word(),
            TimelineEvent::PowerCut.word(),
            "end",
            "end"
        ]),
        "{words:?}"
    );
    assert_eq!(
        cluster.blackout([vms[2].name(), vms[1].name()]).await.unwrap_err().kind(),
        ErrorKind::NotRunning
    );
    assert_eq!(vms[2].state().await?, State::Running);
    cluster.destroy().await
}

#[tokio::test]
async fn a_search_that_is_out_of_time_does_not_pass_without_a_plan() -> Result<()> {
    let cluster = three().await?;
    let search = search(&[PlanKind::Isolate]).max_time(Duration::ZERO);
    let report = search.run(&cluster, async |_, _| Ok(()), async |_, _| Ok(())).await?;
    assert_eq!(report.plans, 1);
    cluster.destroy().await
}

#[tokio::test]
async fn an_oops_fails_a_run_whose_check_passes() -> Result<()> {
    let cluster = three().await?;
    let oops = async |fork: &Cluster, _: &fleetbox::testing::History| {
        Ok(std::fs::write(fork[1].console_path(), "kernel BUG at a.c:7!\n")?)
    };
    let short = || search(&[PlanKind::Isolate]).max_plans(1);
    let error = short().run(&cluster, oops, async |_, _| Ok(())).await.unwrap_err();
    assert!(error.report().contains("a.c:7"), "{error:?}");
    short().allow_health("a.c:7").run(&cluster, oops, async |_, _| Ok(())).await?.assert_passed();
    cluster.destroy().await
}

#[tokio::test]
async fn a_finding_survives_other_failures_and_errors_while_it_is_shrunk() -> Result<()> {
    let cluster = three().await?;
    let runs = std::cell::Cell::new(0);
    let workload = async |_: &Cluster, _: &fleetbox::testing::History| {
        runs.set(runs.get() + 1);
        assert!(runs.get() != 3, "another failure");
        Ok(())
    };
    let check = async |_: &Cluster, _: &fleetbox::testing::History| match runs.get() {
        1 => Ok(()),
        2 => panic!("the bug"),
        _ => Err(fleetbox::__private::new_error(ErrorKind::NoSpace, "a full host".into(), None)),
    };
    let report = search(&[PlanKind::Isolate]).run(&cluster, workload, check).await?;
    assert!(report.summary().contains("a full host"), "{}", report.summary());
    let found = report.finding.unwrap();
    assert_eq!(found.message, "the bug");
    assert_eq!(FaultPlan::from_file(found.plan_file.unwrap())?, found.drawn);
    cluster.destroy().await
}
