//! Records a release's Python package: its signatures, and a suite that uses the marker and the fixtures.
//! `python/tests/test_releases.py` checks today's package against both.

use std::path::Path;

use super::{session, write};
use crate::failure::{Failure, Outcome};
use crate::process::run;

const SUITE: &str = include_str!("marker_test.py");

/// Writes `python/` into `out`, once the suite has passed with the release's own package and command.
pub(super) fn record(root: &Path, source: &Path, fleetbox: &Path, out: &Path) -> Outcome<()> {
    let work = tempfile::tempdir_in("/tmp").map_err(Failure::context("cannot make a directory"))?;
    // ./check installs pytest beside the linters.
    let modules = format!(
        "{}/python:{1}/python/tests:{1}/target/tools/linters",
        source.display(),
        root.display()
    );
    let python = |arguments: &str| {
        let mut shell = session::shell(fleetbox, work.path(), &format!("python3 -B {arguments}"));
        run(shell.env("PYTHONPATH", &modules))
    };
    write(&work.path().join("marker_test.py"), SUITE)?;
    python("-m pytest -p fleetbox.plugin >&2")?;
    let signatures = python("-m signatures")?.stdout;
    write(&out.join("python/api.json"), &String::from_utf8_lossy(&signatures))?;
    write(&out.join("python/marker_test.py"), SUITE)
}
