//! Finds the shared libraries of a host program that runs in a guest. The user's own come along; the system's are the guest's.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use fleetbox::{Error, Vm};

use crate::report;
use crate::share::HostGlibc;
use crate::share::scope::Scope;
use crate::share::variables::LIBRARY_PATH;

const GUEST_DIR: &str = "/tmp/fleetbox-libraries";
const SYSTEM_DIRS: [&str; 6] = ["/lib", "/lib32", "/lib64", "/usr/lib", "/usr/lib32", "/usr/lib64"];
/// These use glibc's private symbols, so they only work with the `libc.so.6` of their own version.
const GLIBC_PARTS: [&str; 12] = [
    "libc.so.6",
    "libanl.so.1",
    "libdl.so.2",
    "libm.so.6",
    "libmvec.so.1",
    "libnss_compat.so.2",
    "libnss_dns.so.2",
    "libnss_files.so.2",
    "libpthread.so.0",
    "libresolv.so.2",
    "librt.so.1",
    "libutil.so.1",
];
/// A program that needs a newer glibc has also been built against newer versions of these.
const COMPILER_RUNTIMES: [&str; 2] = ["libgcc_s.so.1", "libstdc++.so.6"];

/// What `ldd -v` prints about a program.
pub(super) struct Libraries {
    listing: String,
}

impl Libraries {
    pub(super) async fn of_program(program: &Path) -> io::Result<Self> {
        let mut ldd = tokio::process::Command::new("ldd");
        ldd.arg("-v").arg(std::path::absolute(program)?).env("LC_ALL", "C").stdin(Stdio::null());
        // Without ldd, or for a foreign program, nothing is listed. The guest's loader then names what it lacks.
        let listing = ldd.output().await.map_or_default(|output| output.stdout);
        Ok(Self { listing: String::from_utf8_lossy(&listing).into_owned() })
    }

    /// Copies the libraries that the host finds outside its system directories, such as by `LD_LIBRARY_PATH` or an rpath,
    /// unless the guest sees them anyway. If there are any, this returns their guest directory.
    pub(super) async fn copy_in(
        &self,
        vm: &Vm,
        scope: &Scope,
    ) -> Result<Option<&'static Path>, Error> {
        let libraries: Vec<_> =
            self.user_libraries().filter(|path| !scope.resolves_in_guest(path)).collect();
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
        Ok(Some(Path::new(GUEST_DIR)))
    }

    /// The host's C library, if the program is linked to glibc.
    pub(super) fn glibc(&self) -> Option<HostGlibc> {
        let dir = self.libc_dir()?;
        let is_runtime = |path: &&Path| COMPILER_RUNTIMES.iter().any(|name| path.ends_with(name));
        let runtimes = self.paths().filter(is_runtime).map(Path::to_owned);
        // The loader's line is `/lib64/ld-linux-x86-64.so.2 (0x7f00)`.
        let loader = self.listing.lines().map(str::trim).find(|line| line.starts_with('/'))?;
        Some(HostGlibc {
            version: self.glibc_version()?.to_owned(),
            files: GLIBC_PARTS.iter().map(|name| dir.join(name)).chain(runtimes).collect(),
            loader: PathBuf::from(loader.split(' ').next()?),
        })
    }

    /// The latest version that the program or one of its own libraries asks for.
    ///
    /// The listing has a heading such as `/usr/bin/ls:` for each file, and then lines such as `libc.so.6 (GLIBC_2.34) => …`.
    fn glibc_version(&self) -> Option<&str> {
        let (_, versions) = self.listing.split_once("Version information:\n")?;
        let mut is_own = true;
        let mut asked = Vec::new();
        // The first heading is the program's.
        for line in versions.lines().skip(1).map(str::trim) {
            if let Some(file) = line.strip_suffix(':') {
                is_own = self.user_libraries().any(|own| own == Path::new(file));
            } else if is_own && let Some((_, rest)) = line.split_once("(GLIBC_") {
                asked.extend(rest.split_once(") =>").map(|(version, _)| version));
            }
        }
        let numbers = |version: &str| {
            version.split('.').map(|part| part.parse::<u32>().ok()).collect::<Option<Vec<_>>>()
        };
        asked.retain(|version| numbers(version).is_some());
        asked.into_iter().max_by_key(|version| numbers(version))
    }

    /// Parses lines such as `libz.so.1 => /opt/lib/libz.so.1 (0x7f00)`.
    fn paths(&self) -> impl Iterator<Item = &Path> {
        let lines = self.listing.lines();
        lines.filter_map(|line| Some(Path::new(line.split_once(" => ")?.1.rsplit_once(" (0x")?.0)))
    }

    fn libc_dir(&self) -> Option<&Path> {
        self.paths().find(|path| path.ends_with("libc.so.6"))?.parent()
    }

    fn user_libraries(&self) -> impl Iterator<Item = &Path> {
        // The C library must match the guest's loader, wherever the host keeps it.
        let libc_dir = self.libc_dir();
        let is_system = move |path: &Path| {
            path.parent() == libc_dir || SYSTEM_DIRS.iter().any(|dir| path.starts_with(dir))
        };
        self.paths().filter(move |path| !is_system(path))
    }
}

/// If a program has failed because the guest's loader cannot find a library, reports that with a hint.
pub(super) async fn explain_start_failure(
    vm: &Vm,
    code: u8,
    guest: &Path,
    search_path: Option<&OsStr>,
) {
    if code != 1 && code != 127 {
        return;
    }
    let mut ldd = vm.command("ldd");
    ldd.arg(guest).envs(search_path.map(|path| (LIBRARY_PATH, path)));
    // The program has failed either way.
    let Ok(output) = ldd.output().await else { return };
    let said = [output.stdout_text(), output.stderr_text()].join("\n");
    let Some(line) = said.lines().find(|line| line.contains("not found") && line.contains(".so"))
    else {
        return;
    };
    let name = guest.file_name().unwrap_or_default().display();
    report::failed_with_cause(&format!("{name} cannot start in the guest"), line.trim());
    report::hint(if line.contains("=> not found") {
        "install the library in the guest with --packages, or use the host's with --host-root"
    } else {
        "use --host-root or an image at least as recent as the host's OS, or build for x86_64-unknown-linux-musl"
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    const LISTING: &str = "\
\tlinux-vdso.so.1 (0x00007ffd)
\tlibown.so => /proj/lib/libown.so (0x00007f01)
\tlibgcc_s.so.1 => /lib/x86_64-linux-gnu/libgcc_s.so.1 (0x00007f02)
\tlibc.so.6 => /lib/x86_64-linux-gnu/libc.so.6 (0x00007f03)
\t/lib64/ld-linux-x86-64.so.2 (0x00007f04)

\tVersion information:
\t/proj/test:
\t\tlibc.so.6 (GLIBC_2.9) => /lib/x86_64-linux-gnu/libc.so.6
\t\tlibc.so.6 (GLIBC_ABI_DT_RELR) => /lib/x86_64-linux-gnu/libc.so.6
\t\tlibc.so.6 (GLIBC_2.41) [WEAK] => /lib/x86_64-linux-gnu/libc.so.6
\t/proj/lib/libown.so:
\t\tlibc.so.6 (GLIBC_2.34) => /lib/x86_64-linux-gnu/libc.so.6
\t/lib/x86_64-linux-gnu/libgcc_s.so.1:
\t\tlibc.so.6 (GLIBC_2.35) => /lib/x86_64-linux-gnu/libc.so.6
";

    #[test]
    fn only_the_program_and_its_own_libraries_decide_which_glibc_is_needed() {
        let libraries = Libraries { listing: LISTING.to_owned() };
        let glibc = libraries.glibc().unwrap();
        assert_eq!(glibc.version, "2.34");
        assert_eq!(glibc.loader, Path::new("/lib64/ld-linux-x86-64.so.2"));
        assert_eq!(
            libraries.user_libraries().collect::<Vec<_>>(),
            [Path::new("/proj/lib/libown.so")]
        );
    }
}
