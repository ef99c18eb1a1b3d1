//! Owns the faults of the fake VMM, which a test asks for by a file in the state directory: `fake-save`, `fake-restore`,
//! `fake-impair` or `fake-stop`. If the file says `killed`, the VMM is killed in that step. Otherwise it refuses, with
//! the file's text as its log.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;

use tokio::sync::watch;

use crate::base::error::{Error, ErrorKind, Result};
use crate::holder::backend::exit;
use crate::model::spec::Name;

pub(super) async fn inject(state_dir: &Path, vm: &Name, step: &str) -> Result<()> {
    let Ok(words) = std::fs::read_to_string(state_dir.join(format!("fake-{step}"))) else {
        return Ok(());
    };
    let status =
        ExitStatus::from_raw(if words == "killed" { libc::SIGKILL } else { libc::SIGABRT });
    let (_end, ended) = watch::channel(Some(exit::describe(Ok(status), false, false)));
    // These are the kinds that real VMMs' refusals have.
    let kind = if step == "save" { ErrorKind::HolderDied } else { ErrorKind::BootFailed };
    let refusal = || Error::new(kind, format!("cannot {step} the fake VM")).detail(words);
    Err(exit::killed(vm, ended).await.unwrap_or_else(refusal))
}
