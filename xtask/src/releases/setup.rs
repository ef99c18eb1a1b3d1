//! Records the manifest that a release stores for a cached setup.

use std::path::Path;

use super::{files, read, session, write};
use crate::failure::{Failure, Outcome};
use crate::process::run;

/// The setup depends on its script, a copied directory, a declared file and a variable. It also runs `make`, whose reads
/// fleetbox cannot see, so the manifest has doubts.
const TEST: &str = "
    mkdir -p project/site && cd project && echo text | tee site/file declared && echo all: >Makefile &&
    echo 'make && fleetbox cp site vm:' >install.sh &&
    VERSION=2 fleetbox test --setup 'sh install.sh' --setup-input declared --setup-env VERSION -- fleetbox exec vm cat site/file";

/// Writes `setup-manifest.json` into `out`.
pub(super) fn record(fleetbox: &Path, out: &Path) -> Outcome<()> {
    let work = tempfile::tempdir_in("/tmp").map_err(Failure::context("cannot make a directory"))?;
    run(&mut session::shell(fleetbox, work.path(), TEST))?;
    let setups = work.path().join("home/cache/setups");
    let manifest = files(&setups)?
        .into_iter()
        .find(|file| file.to_string_lossy().ends_with("-inputs.json"))
        .ok_or_else(|| Failure::new("the setup stored no manifest"))?;
    let text = read(&setups.join(manifest))?;
    write(&out.join("setup-manifest.json"), &text.replace(&*work.path().to_string_lossy(), "@DIR@"))
}
