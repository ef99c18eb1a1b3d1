//! A fault has its effect on every backend, or the report says that its scenario did not run.

use std::time::Duration;

use fleetbox::testing::{FaultScenario, FaultTest, SearchOutcome};
use fleetbox::{Cluster, PlanEvent, Result, Vm};

/// Each member serves its file, but the clients only use the first member's.
const SERVE: &str = r#"exec python3 -Sc '
import _socket, os
data = os.open("values", os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_SYNC)
server = _socket.socket(_socket.AF_INET, _socket.SOCK_DGRAM)
server.bind(("", 7400))
while True:
    request, client = server.recvfrom(99)
    if request.strip():
        os.write(data, request.strip() + b" ")
    server.sendto(os.pread(data, 60000, 0) + b" ", client)'"#;

fn client(request: &str) -> String {
    format!(
        r"exec 4<>/dev/udp/${{FLEETBOX_ADDRESSES%% *}}/7400; echo {request} >&4; values=$(dd bs=64k count=1 <&4); printf '%s\n' $values"
    )
}

fn primary_without_failover() -> FaultTest {
    FaultTest::new(client("$FLEETBOX_VALUE"), client(""))
        .start(SERVE)
        .leader("[ $FLEETBOX_NUMBER = 1 ]")
        .interval(Duration::from_secs(2))
        .strict(true)
        .max_plans(0)
        .repeats(0)
}

#[fleetbox::test(vms = 2, cpus = 1, memory_mib = 256, lean)]
#[ignore = "the suites fault-cases and nested run it"]
async fn faults_are_observed_or_left_out(cluster: Cluster) -> Result<()> {
    let report =
        primary_without_failover().scenarios([FaultScenario::PauseIsolated]).run(&cluster).await?;
    let summary = report.summary();
    if std::env::var("FLEETBOX_BACKEND").is_ok_and(|backend| backend == "cloud-hypervisor") {
        assert_eq!(report.outcome(), SearchOutcome::Inconclusive, "{summary}");
        assert!(summary.contains("pause-isolated did not run"), "{summary}");
    } else {
        report.assert_passed();
        assert_eq!(report.coverage.scenarios, ["pause-isolated"]);
    }

    let plan = "0s +8s pause @leader\n8s +8s isolate @leader\n16s +8s clock @leader --by=-1h\n24s +8s kill @leader";
    let report = primary_without_failover().plan(plan.parse()?).run(&cluster).await?;
    report.assert_passed();
    assert_eq!(report.coverage.faults - report.coverage.unobserved_faults, 4);
    Ok(())
}

#[fleetbox::test(cpus = 1, memory_mib = 256, lean)]
#[ignore = "the suites fault-cases and nested run it"]
async fn a_cancelled_plan_does_not_undo_a_jump_that_a_power_cut_has_undone(vm: Vm) -> Result<()> {
    // Three boots make the jump late, so it is still active after the last power cut.
    let plan = "0s +1s power-cut vm\n1s +1s power-cut vm\n2s +1s power-cut vm\n\
                3s +90s clock vm --by 1h\n93s +1s power-cut vm";
    let plan = plan.parse()?;
    let (sender, mut events) = tokio::sync::mpsc::unbounded_channel();
    let on_event = move |event: &PlanEvent| sender.send(event.clone()).unwrap();
    let last_cut_ends = async {
        while let Some(event) = events.recv().await {
            if let PlanEvent::Healed { step, .. } = event {
                assert_ne!(step.at.as_secs(), 3, "the jump ended before the last boot");
                if step.at.as_secs() == 93 {
                    break;
                }
            }
        }
    };
    let cluster = vm.cluster()?;
    tokio::select! {
        ended = cluster.run_plan_with(&plan, on_event) => panic!("{ended:?}"),
        () = last_cut_ends => {}
    }
    // A cancelled plan heals in the background. These take twice as long as its jump would.
    vm.clock_jump(1).await?;
    vm.clock_jump(-1).await?;
    let guest_s: u64 = vm.ssh("date +%s").await?.parse().unwrap();
    let host_s = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    assert!(guest_s.abs_diff(host_s) < 600, "the guest has {guest_s}, and the host {host_s}");
    Ok(())
}

#[test]
#[cfg(all(feature = "unstable-fake", target_os = "linux"))]
fn a_test_can_start_its_own_vms() -> Result<()> {
    use fleetbox::Backend;
    use fleetbox::testing::{Anomaly, Test};

    let write = "grep -q '^State:.[RSD]' /proc/$(<pid)/status; echo $FLEETBOX_VALUE >>data";
    let report = FaultTest::new(write, "cat data")
        .start(": >data; echo $BASHPID >pid; exec sleep 999")
        .scenarios([FaultScenario::KillLeader])
        .shrink_runs(0)
        .repeats(0)
        .run_on_new_vms(Test::new("own-vms").vms(1).vm(|vm| vm.backend(Backend::Fake)))?;
    assert_eq!(
        report.finding.as_ref().map(|it| it.kind),
        Some(Anomaly::Lost),
        "{}",
        report.summary()
    );
    Ok(())
}

#[test]
#[cfg(all(feature = "unstable-fake", target_os = "linux"))]
fn the_scenarios_of_all_that_do_not_fit_are_reported() -> Result<()> {
    use FaultScenario::{KillInRecovery, KillLeader, LaggingFollower, PacketLoss};
    use FaultScenario::{RepeatedKills, SlowDisk, StepPartition, StepRolling};
    use fleetbox::Backend;
    use fleetbox::testing::Test;

    // The store loses its data, so the first scenario ends the test.
    let write = "grep -q '^State:.[RSD]' /proc/$(<pid)/status; echo $FLEETBOX_VALUE >>data";
    let unfit = [StepPartition, StepRolling, LaggingFollower, SlowDisk, PacketLoss];
    let report = FaultTest::new(write, "cat data")
        .start(": >data; echo $BASHPID >pid; exec sleep 999")
        .scenarios([KillLeader, RepeatedKills, KillInRecovery].into_iter().chain(unfit))
        .shrink_runs(0)
        .repeats(0)
        .jobs(1)
        .run_on_new_vms(Test::new("unfit").vms(1).vm(|vm| vm.backend(Backend::Fake)))?;
    let summary = report.summary();
    assert_eq!(report.coverage.scenarios, ["kill-leader"], "{summary}");
    assert!(report.inconclusive.is_empty(), "{summary}");
    for scenario in unfit {
        assert!(summary.contains(&format!("not tested: scenario {scenario}")), "{summary}");
    }
    Ok(())
}
