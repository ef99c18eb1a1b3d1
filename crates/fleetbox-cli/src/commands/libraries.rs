//! Finds the shared libraries that a host program needs in order to run in a guest, by parsing the output of `ldd -v`.
//!
//! The user's own libraries are copied into the guest, whereas system libraries come from the guest's image. The one
//! exception is glibc: if the guest's is too old for the program, the host's can be shared with it (`crate::share`).

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use fleetbox::{Error, Vm};

use crate::share::HostGlibc;
use crate::share::scope::Scope;
use crate::share::variables::LIBRARY_PATH;
use crate::{exit_code, report};

const GUEST_DIR: &str = "/tmp/fleetbox-libraries";
const SYSTEM_DIRS: [&str; 6] = ["/lib", "/lib32", "/lib64", "/usr/lib", "/usr/lib32", "/usr/lib64"];
/// The libraries that make up glibc. They use its private symbols, so they only work with the matching `libc.so.6`.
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

        // Without ldd, or for a program that the host cannot load, the listing is empty. If a library is then missing
        // in the guest, its loader will say so.
        let listing = ldd.output().await.map_or_default(|output| output.stdout);
        Ok(Self { listing: String::from_utf8_lossy(&listing).into_owned() })
    }

    /// Copies the libraries that the host finds outside its system directories, such as by `LD_LIBRARY_PATH` or an
    /// rpath, unless they are in `scope`, the host paths that are shared with the guest. If there are any, this returns
    /// their guest directory.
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
            // The path is often a symbolic link. Copy its target, but under the link's name, which the loader asks for.
            let name = library.file_name().unwrap_or_default().display();
            vm.copy_to(library.canonicalize()?, &format!("{GUEST_DIR}/{name}")).await?;
        }
        // The copies belong to the login user, but the program may run as another user.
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

    /// The newest glibc version that the program or one of the user's libraries requires. System libraries do not
    /// count, because the guest uses its own.
    ///
    /// This part of the listing has a heading such as `/usr/bin/ls:` for each file, followed by lines such as
    /// `libc.so.6 (GLIBC_2.34) => /lib/libc.so.6`.
    fn glibc_version(&self) -> Option<&str> {
        let (_, section) = self.listing.split_once("Version information:\n")?;
        let mut required = Vec::new();

        // The first heading is the program's, and always counts.
        let mut file_counts = true;
        for line in section.lines().skip(1).map(str::trim) {
            if let Some(file) = line.strip_suffix(':') {
                file_counts = self.user_libraries().any(|library| library == Path::new(file));
                continue;
            }
            // An optional version has `[WEAK]` before the arrow, so it does not match.
            if file_counts
                && let Some((_, rest)) = line.split_once("(GLIBC_")
                && let Some((version, _)) = rest.split_once(") =>")
            {
                required.push(version);
            }
        }

        // Compare by number, since 2.34 is newer than 2.9. Names such as `GLIBC_ABI_DT_RELR` are not versions.
        required.retain(|version| version_numbers(version).is_some());
        required.into_iter().max_by_key(|version| version_numbers(version))
    }

    /// The paths of all libraries, from lines such as `libz.so.1 => /opt/lib/libz.so.1 (0x7f00)`.
    fn paths(&self) -> impl Iterator<Item = &Path> {
        self.listing.lines().filter_map(|line| {
            let (_name, resolved) = line.split_once(" => ")?;
            let (path, _address) = resolved.rsplit_once(" (0x")?;
            Some(Path::new(path))
        })
    }

    fn libc_dir(&self) -> Option<&Path> {
        self.paths().find(|path| path.ends_with("libc.so.6"))?.parent()
    }

    /// The libraries outside the system's directories.
    fn user_libraries(&self) -> impl Iterator<Item = &Path> {
        // The directory of the C library always counts as a system directory, wherever it is, because that library must
        // match the guest's loader.
        let libc_dir = self.libc_dir();
        let is_system = move |path: &Path| {
            path.parent() == libc_dir || SYSTEM_DIRS.iter().any(|dir| path.starts_with(dir))
        };
        self.paths().filter(move |path| !is_system(path))
    }
}

/// Parses `2.34` into `[2, 34]`.
fn version_numbers(version: &str) -> Option<Vec<u32>> {
    version.split('.').map(|part| part.parse::<u32>().ok()).collect()
}

/// Checks whether a program has failed because the guest's loader cannot satisfy its needs, and if so prints a hint.
/// `program` is its guest path, and `search_path` the `LD_LIBRARY_PATH` that it ran with.
pub(super) async fn explain_start_failure(
    vm: &Vm,
    code: u8,
    program: &Path,
    search_path: Option<&OsStr>,
) {
    // The loader exits with 127 if a library is missing, and with 1 if a library is too old.
    if code != exit_code::PROGRAM_NOT_FOUND && code != 1 {
        return;
    }
    let mut ldd = vm.command("ldd");
    ldd.arg(program);
    if let Some(path) = search_path {
        ldd.env(LIBRARY_PATH, path);
    }

    // This is only a diagnosis, so its own failure is not worth reporting.
    let Ok(output) = ldd.output().await else { return };
    let text = [output.stdout_text(), output.stderr_text()].join("\n");
    let Some(line) = text.lines().find(|line| line.contains("not found") && line.contains(".so"))
    else {
        return;
    };

    let name = program.file_name().unwrap_or_default().display();
    report::failed_with_cause(&format!("{name} cannot start in the guest"), line.trim());
    let is_library_missing = line.contains("=> not found");
    report::hint(if is_library_missing {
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
