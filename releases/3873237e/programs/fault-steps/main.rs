use std::time::Duration;

use fleetbox::Result;
use fleetbox::testing::{FaultScenario, FaultTest, Test};

const CLIENT: &str = r#"while read -r id request value; do
    if ! grep -qs '^State:.[RSD]' /proc/$(cat pid)/status; then echo $id fail
    elif [ $request = read ]; then echo $id ok $(cat data)
    else echo $value >>data; echo $id ok; fi
done"#;

#[test]
fn the_step_scenarios_of_all_run_the_step() -> Result<()> {
    let report = FaultTest::with_client(CLIENT)
        .start("touch data; echo $BASHPID >pid; exec sleep 999")
        .interval(Duration::from_millis(100))
        .preload(5)
        .step("compact", "cp data copy")
        .scenarios(FaultScenario::all().filter(|it| it.as_str().ends_with("rolling")))
        .max_plans(0)
        .jobs(1)
        .run_on_new_vms(Test::new("steps").vms(1))?;
    report.assert_passed();
    assert_eq!(report.coverage.scenarios, ["step-rolling"]);
    Ok(())
}
