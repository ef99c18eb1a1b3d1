//! Records a release's fault tests on the fake backend: their JSON reports, a stored finding and an exported history.

use std::path::Path;

use serde_json::Value;

use super::{files, read, session, write};
use crate::failure::{Failure, Outcome};
use crate::process::run;

/// A script that tests a broken or a correct store.
pub(super) struct Store {
    /// The directory of its samples.
    name: &'static str,
    pub script: &'static str,
    /// The scenario that finds the broken store's bug.
    scenario: &'static str,
    has_register: bool,
}

pub(super) const COMMAND_STORE: Store = Store {
    name: "fault-test",
    script: include_str!("store.sh"),
    scenario: "kill-leader",
    has_register: false,
};
const CLIENT_STORE: Store = Store {
    name: "fault-client",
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
    let directory =
        tempfile::tempdir_in("/tmp").map_err(Failure::context("cannot make a directory"))?;
    let work = directory.path();
    write(&work.join("store.sh"), store.script)?;
    let shell = |line: &str| run(&mut session::shell(fleetbox, work, line));
    let scenario = store.scenario;
    shell(&format!(
        "sh store.sh broken --scenarios {scenario} --max-plans 0 --repeats 1 >failed.json; [ $? = 1 ]"
    ))?;
    // The other tests run the plan that the first one has stored, as a user would after a fix.
    let plan = "--plan $(find pages -name plan.txt) --repeats 1";
    shell(&format!(
        "sh store.sh correct {plan} --check 'cp $FLEETBOX_HISTORY history.json' >passed.json"
    ))?;
    let mut kept = vec!["store.sh", "failed.json", "passed.json", "history.json"];
    if store.has_register {
        shell(&format!("sh store.sh register {plan} >register.json"))?;
        kept.push("register.json");
    }

    let sample = out.join(store.name);
    let keep =
        |from: &Path, to: &Path| write(to, &read(from)?.replace(&*work.to_string_lossy(), "@DIR@"));
    for file in kept {
        keep(&work.join(file), &sample.join(file))?;
    }
    let report: Value = serde_json::from_str(&read(&work.join("failed.json"))?)
        .map_err(Failure::context("cannot read the fault test's report"))?;
    let Some(page) = report["finding"]["page"].as_str() else {
        return Err(Failure::new(format!("the fault test stored no finding: {report}")));
    };
    let finding = Path::new(page).with_file_name("");
    for file in files(&finding)? {
        keep(&finding.join(&file), &sample.join("finding").join(&file))?;
    }
    Ok(())
}
