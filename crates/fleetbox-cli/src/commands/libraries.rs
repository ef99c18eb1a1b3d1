//! Owns the shared libraries of a host program that runs in a guest. The user's own come along; the system's are the guest's.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use fleetbox::{Error, Vm};

use crate::report;

pub(super) const SEARCH_PATH: &str = "LD_LIBRARY_PATH";
const GUEST_DIR: &str = "/tmp/fleetbox-libraries";
const SYSTEM_DIRS: [&str; 6] = ["/lib", "/lib32", "/lib64", "/usr/lib", "/usr/lib32", "/usr/lib64"];

/// Copies the libraries that the host finds outside its system directories, such as by `LD_LIBRARY_PATH` or an rpath. If there are
/// any, this returns the search path for the guest, which begins with the `given` one.
pub(super) async fn bring_in(
    vm: &Vm,
    program: &Path,
    given: Option<&str>,
) -> Result<Option<String>, Error> {
    let mut ldd = tokio::process::Command::new("ldd");
    ldd.arg(std::path::absolute(program)?).stdin(Stdio::null());
    // Without ldd, or for a foreign program, nothing is listed. The guest's loader then names what it lacks.
    let listing = ldd.output().await.map(|output| output.stdout).unwrap_or_default();
    let libraries = own_libraries(&String::from_utf8_lossy(&listing));
    if libraries.is_empty() {
        return Ok(None);
    }
    vm.command("mkdir").args(["-p", GUEST_DIR]).run().await?;
    for library in libraries {
        // The loader asks for the name of what is often a symbolic link.
        let name = library.file_name().unwrap_or_default().display();
        vm.copy_to(library.canonicalize()?, &format!("{GUEST_DIR}/{name}")).await?;
    }
    vm.command("chmod").args(["-R", "a+rX", GUEST_DIR]).run().await?;
    Ok(Some(given.map_or_else(|| GUEST_DIR.to_owned(), |given| format!("{given}:{GUEST_DIR}"))))
}

/// Parses lines such as `libz.so.1 => /opt/lib/libz.so.1 (0x7f00)`.
fn own_libraries(listing: &str) -> Vec<PathBuf> {
    let path_of =
        |line: &str| Some(PathBuf::from(line.split_once(" => ")?.1.rsplit_once(" (0x")?.0));
    let paths: Vec<_> = listing.lines().filter_map(path_of).collect();
    // The C library must match the guest's loader, wherever the host keeps it.
    let libc_dir =
        paths.iter().find(|path| path.ends_with("libc.so.6")).and_then(|libc| libc.parent());
    let is_system = |path: &Path| {
        path.parent() == libc_dir || SYSTEM_DIRS.iter().any(|dir| path.starts_with(dir))
    };
    paths.iter().filter(|path| !is_system(path)).cloned().collect()
}

/// If a program has failed because the guest's loader cannot find a library, reports that with a hint.
pub(super) async fn explain(vm: &Vm, code: u8, guest: &str, search_path: Option<&str>) {
    if code != 1 && code != 127 {
        return;
    }
    let mut ldd = vm.command("ldd");
    ldd.arg(guest).envs(search_path.map(|path| (SEARCH_PATH, path)));
    // The program has failed either way.
    let Ok(output) = ldd.output().await else { return };
    let said = [output.stdout_text(), output.stderr_text()].join("\n");
    let Some(line) = said.lines().find(|line| line.contains("not found") && line.contains(".so"))
    else {
        return;
    };
    let name = guest.rsplit('/').next().unwrap_or(guest);
    report::failed_by(&format!("{name} cannot start in the guest"), line.trim());
    report::hint(if line.contains("=> not found") {
        "install the library in the guest with --packages, or copy it to a non-system directory on LD_LIBRARY_PATH"
    } else {
        "use an image at least as recent as the host's OS, or build for x86_64-unknown-linux-musl"
    });
}
