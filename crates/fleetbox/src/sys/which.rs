//! Finds an executable on `PATH`, like which(1).

use std::path::PathBuf;

use crate::base::env;

/// Returns the first executable file with this name on `PATH`.
pub(crate) fn which(name: &str) -> Option<PathBuf> {
    let path = env::os("PATH")?;
    std::env::split_paths(&path).map(|dir| dir.join(name)).find(|file| {
        rustix::fs::access(file, rustix::fs::Access::EXEC_OK).is_ok() && file.is_file()
    })
}
