//! Records a release's fault tests on the fake backend: their JSON reports, a stored finding and an exported history.

use std::path::{Path, PathBuf};

use serde_json::Value;

use super::shell;
use crate::failure::{Failure, Outcome};
use crate::fs;

/// A tiny data store and its fault test, as a shell script. The script's first argument selects a broken or a correct
/// store.
pub(super) struct Store {
    /// The directory of its samples in the release.
    sample_dir: &'static str,
    pub script: &'static str,
    /// The scenario that finds the broken store's bug.
    scenario: &'static str,
    /// Whether the script can also test the store as a register, instead of as a set.
    has_register: bool,
}

/// This store is tested with a command for each operation.
pub(super) const COMMAND_STORE: Store = Store {
    sample_dir: "fault-test",
    script: include_str!("store.sh"),
    scenario: "kill-leader",
    has_register: false,
};
/// This store is tested with a long-lived client.
const CLIENT_STORE: Store = Store {
    sample_dir: "fault-client",
    script: include_str!("client_store.sh"),
    scenario: "step-rolling",
    has_register: true,
};

/// Writes `fault-test/` and `fault-client/` into `out`.
pub(super) fn record(fleetbox: &Path, out: &Path) -> Outcome<()> {
    record_store(&COMMAND_STORE, fleetbox, out)?;
    record_store(&CLIENT_STORE, fleetbox, out)
}

fn record_store(store: &Store, fleetbox: &Path, out: &Path) -> Outcome<()> {
    let work_dir = shell::work_dir()?;
    let work = work_dir.path();
    fs::write(&work.join("store.sh"), store.script)?;
    let run = |script: &str| shell::run(fleetbox, work, script);

    // The broken store must fail with a finding, which is exit code 1.
    let scenario = store.scenario;
    run(&format!(
        "sh store.sh broken --scenarios {scenario} --max-plans 0 --repeats 1 >failed.json; [ $? = 1 ]"
    ))?;

    // The other tests rerun that finding's plan, as a user would after a fix.
    let plan = "--plan $(find pages -name plan.txt) --repeats 1";
    run(&format!(
        "sh store.sh correct {plan} --check 'cp $FLEETBOX_HISTORY history.json' >passed.json"
    ))?;
    let mut files = vec!["store.sh", "failed.json", "passed.json", "history.json"];
    if store.has_register {
        run(&format!("sh store.sh register {plan} >register.json"))?;
        files.push("register.json");
    }

    let samples = out.join(store.sample_dir);
    let save = |from: &Path, to: &Path| fs::write(to, shell::mask_dir(&fs::read_text(from)?, work));
    for file in files {
        save(&work.join(file), &samples.join(file))?;
    }
    let finding = finding_dir(&work.join("failed.json"))?;
    for file in fs::list_files(&finding)? {
        save(&finding.join(&file), &samples.join("finding").join(&file))?;
    }
    Ok(())
}

/// Returns the directory of a failed test's finding, which is the one that contains its failure page.
fn finding_dir(report_file: &Path) -> Outcome<PathBuf> {
    let report: Value = serde_json::from_str(&fs::read_text(report_file)?)
        .map_err(Failure::context("cannot read the fault test's report"))?;
    match report["finding"]["page"].as_str() {
        Some(page) => Ok(Path::new(page).with_file_name("")),
        None => Err(Failure::new(format!("the fault test stored no finding: {report}"))),
    }
}
