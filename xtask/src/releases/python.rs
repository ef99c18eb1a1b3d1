//! Records a release's Python package: its signatures, and a pytest suite that uses its marker and fixtures.
//! `python/tests/test_releases.py` checks today's package against both.

use std::path::Path;

use super::shell;
use crate::failure::Outcome;
use crate::{fs, process};

const SUITE: &str = include_str!("marker_test.py");

/// Writes `python/` into `out`. `source` is the release's source tree, and `root` is today's.
pub(super) fn record(root: &Path, source: &Path, fleetbox: &Path, out: &Path) -> Outcome<()> {
    let work_dir = shell::work_dir()?;
    // The package comes from the release. Today's tree provides the module `signatures`, and pytest, which `./check`
    // installs beside the linters.
    let source = source.display();
    let root = root.display();
    let python_path = format!("{source}/python:{root}/python/tests:{root}/target/tools/linters");
    let python = |arguments: &str| {
        let mut python =
            shell::command(fleetbox, work_dir.path(), &format!("python3 -B {arguments}"));
        process::stdout(python.env("PYTHONPATH", &python_path))
    };

    // The suite only becomes a sample if it passes with the release itself. pytest reports on standard output, which is
    // redirected so that a failure's report appears in the error.
    fs::write(&work_dir.path().join("marker_test.py"), SUITE)?;
    python("-m pytest -p fleetbox.plugin >&2")?;

    fs::write(&out.join("python/api.json"), python("-m signatures")?)?;
    fs::write(&out.join("python/marker_test.py"), SUITE)
}
