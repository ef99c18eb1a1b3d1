//! Owns finding executables on PATH. It must not run them.

use std::path::PathBuf;

use crate::base::env;

/// The first executable file of that name on PATH.
pub(crate) fn which(name: &str) -> Option<PathBuf> {
    let path = env::os("PATH")?;
    std::env::split_paths(&path).map(|dir| dir.join(name)).find(|file| {
        rustix::fs::access(file, rustix::fs::Access::EXEC_OK).is_ok() && file.is_file()
    })
}
