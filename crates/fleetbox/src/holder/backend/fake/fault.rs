//! Lets one of fleetbox's own tests make a step fail in the fake backend, which imitates a VM without running one.
//!
//! The test creates a file in the state directory: `fake-save`, `fake-restore`, `fake-impair` or `fake-stop`. If it
//! contains `killed`, the step fails as if the VMM had been killed from outside. Otherwise, it fails as if the VMM had
//! crashed, with the file's text as its log. Tests need both, because a crash can be blamed on a snapshot, and a kill
//! must not be.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;

use tokio::sync::watch;

use crate::base::error::{Error, ErrorKind, Result};
use crate::holder::backend::exit;
use crate::model::spec::Name;

/// Returns an error if the test has asked for this step to fail.
pub(super) async fn inject(state_dir: &Path, vm: &Name, step: &str) -> Result<()> {
    let Ok(text) = std::fs::read_to_string(state_dir.join(format!("fake-{step}"))) else {
        return Ok(());
    };

    // No process really dies. A made-up exit status goes through the code that classifies a real VMM's exit.
    let signal = if text == "killed" { libc::SIGKILL } else { libc::SIGABRT };
    // The flags say that the guest did not shut down, and that memory did not run out.
    let reason = exit::describe(Ok(ExitStatus::from_raw(signal)), false, false);
    let (_sender, ended) = watch::channel(Some(reason));
    if let Some(error) = exit::killed(vm, ended).await {
        return Err(error);
    }

    // The real backends report their failures with these kinds.
    let kind = if step == "save" { ErrorKind::HolderDied } else { ErrorKind::BootFailed };
    Err(Error::new(kind, format!("cannot {step} the fake VM")).detail(text))
}
