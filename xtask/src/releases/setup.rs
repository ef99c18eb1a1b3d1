//! Records the manifest that a release stores for a cached setup, which lists the setup's inputs.

use std::path::Path;

use super::shell;
use crate::failure::{Failure, Outcome};
use crate::fs;

/// A test whose setup has each kind of input: its script, a copied directory, a declared file and a variable. The setup
/// also runs `make`, so the manifest also lists a program whose reads fleetbox cannot see.
const TEST: &str = "
    mkdir -p project/site && cd project && echo text | tee site/file declared && echo all: >Makefile &&
    echo 'make && fleetbox cp site vm:' >install.sh &&
    VERSION=2 fleetbox test --setup 'sh install.sh' --setup-input declared --setup-env VERSION -- fleetbox exec vm cat site/file";

/// Writes `setup-manifest.json` into `out`.
pub(super) fn record(fleetbox: &Path, out: &Path) -> Outcome<()> {
    let work_dir = shell::work_dir()?;
    let work = work_dir.path();
    shell::run(fleetbox, work, TEST)?;

    let setups = work.join("home/cache/setups");
    let manifest = fs::list_files(&setups)?
        .into_iter()
        .find(|file| file.to_string_lossy().ends_with("-inputs.json"))
        .ok_or_else(|| Failure::new("the setup stored no manifest"))?;
    let text = fs::read_text(&setups.join(manifest))?;
    fs::write(&out.join("setup-manifest.json"), shell::mask_dir(&text, work))
}
