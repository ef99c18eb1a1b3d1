//! Owns recording a crash finding of a release. This boots a real guest, so the sample also pins the hash of a QEMU snapshot.

use std::path::Path;

use serde_json::Value;

use super::{read, write};
use crate::failure::{Failure, Outcome};
use crate::process::{command, run};

/// Writes `finding/` into `out`: the report, the records and the recording, without the VM's disks and memory.
pub(super) fn record(root: &Path, fleetbox: &Path, out: &Path) -> Outcome<()> {
    let state = root.join("target/state");
    let released = || {
        let mut released = command(fleetbox);
        released.env("FLEETBOX_HOME", &state).env("FLEETBOX_OFFLINE", "1");
        released
    };
    let mut test = released();
    test.args(["crash", "test", "--backend=qemu", "--lean", "--egress=deny", "-ojson"]);
    test.args(["--workload", "date > a; mark a", "--check", "xargs -r ls"]);
    let output = test.output().map_err(Failure::io("run", fleetbox))?;
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let Some(name) = report["finding"]["name"].as_str() else {
        let said = String::from_utf8_lossy(&output.stderr);
        return Err(Failure::new(format!("the crash test found nothing: {said}"))
            .hint("it needs the image that ./check builds"));
    };

    let stored = state.join("snapshots").join(name);
    let sample = out.join("finding");
    let portable = |text: String| text.replace(&*root.to_string_lossy(), "@DIR@");
    write(&sample.join("report.json"), &portable(format!("{report:#}\n")))?;
    for file in ["snapshot.json", "finding.json"] {
        write(&sample.join(file), &portable(read(&stored.join(file))?))?;
    }
    let recording = stored.join("writes.log");
    std::fs::copy(&recording, sample.join("writes.log"))
        .map_err(Failure::io("copy", &recording))?;
    run(released().args(["snapshot", "rm", name])).map(drop)
}
