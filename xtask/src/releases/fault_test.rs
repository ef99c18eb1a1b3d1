//! Records a release's fault tests on the fake backend: their JSON reports, a stored finding and an exported history.

use std::path::Path;

use serde_json::Value;

use super::{files, read, session, write};
use crate::failure::{Failure, Outcome};
use crate::process::run;

const STORE: &str = include_str!("store.sh");
/// The second test runs the plan that the first one has stored, as a user would after a fix.
const TESTS: &str = "
    sh store.sh broken --scenarios kill-leader --max-plans 0 --repeats 1 >failed.json
    [ $? = 1 ] || exit
    sh store.sh correct --plan $(find pages -name plan.txt) --repeats 1 --check 'cp $FLEETBOX_HISTORY history.json' >passed.json";

/// Writes `fault-test/` into `out`.
pub(super) fn record(fleetbox: &Path, out: &Path) -> Outcome<()> {
    let directory = tempfile::tempdir_in("/tmp").map_err(Failure::by("cannot make a directory"))?;
    let work = directory.path();
    write(&work.join("store.sh"), STORE)?;
    run(&mut session::shell(fleetbox, work, TESTS))?;

    let sample = out.join("fault-test");
    let keep =
        |from: &Path, to: &Path| write(to, &read(from)?.replace(&*work.to_string_lossy(), "@DIR@"));
    for file in ["store.sh", "failed.json", "passed.json", "history.json"] {
        keep(&work.join(file), &sample.join(file))?;
    }
    let report: Value = serde_json::from_str(&read(&work.join("failed.json"))?)
        .map_err(Failure::by("cannot read the fault test's report"))?;
    let Some(page) = report["finding"]["page"].as_str() else {
        return Err(Failure::new(format!("the fault test stored no finding: {report}")));
    };
    let finding = Path::new(page).with_file_name("");
    for file in files(&finding)? {
        keep(&finding.join(&file), &sample.join("finding").join(&file))?;
    }
    Ok(())
}
