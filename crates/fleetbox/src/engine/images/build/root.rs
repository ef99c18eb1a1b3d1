//! Creates the root file system of a built image: mmdebstrap installs the packages, and mke2fs packs them as ext4.
//!
//! The files in an image belong to many users, and only the root user can create such files. Both steps therefore run
//! as that user, or as root of a user namespace if fleetbox is unprivileged. A tar file carries the ownership from one
//! step to the other.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::NamedTempFile;

use super::disk::RootPartition;
use super::{DebianBuild, apt, child};
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::work::Cancel;
use crate::engine::images::scratch::{self, BuildScratchDir};
use crate::model::spec::Arch;
use crate::sys::packages::HostPackage;

/// The packages to install in addition to Debian's essential packages and the kernel.
///
/// A few are not needed for booting or as dependencies of cloud-init: sudo is for the guest's user, libpam-systemd
/// gives logins a session, cloud-init asks for locales, and fdisk and cloud-guest-utils grow the root partition.
const PACKAGES: &[&str] = &[
    "ca-certificates",
    "cloud-guest-utils",
    "cloud-init",
    "dbus",
    "e2fsprogs",
    "fdisk",
    "initramfs-tools",
    "iproute2",
    "iputils-ping",
    "kmod",
    "libpam-systemd",
    "locales",
    "netbase",
    "netplan.io",
    "openssh-server",
    "procps",
    "sudo",
    "systemd-resolved",
    "systemd-sysv",
    "tar",
    "udev",
];

/// The beginnings of mmdebstrap's log messages that are shown to the user as progress.
const REPORTED_STEPS: [&str; 4] =
    ["downloading packages", "extracting", "installing", "creating tarball"];

/// How the build gets the privilege to create files for any user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BuildPrivileges {
    /// fleetbox runs as root, and isolates the tools in namespaces.
    Root,
    /// fleetbox runs as root on a host that forbids new namespaces, such as a container.
    RootWithoutNamespaces,
    /// mmdebstrap creates a user namespace from the user's subordinate IDs, and is root inside it.
    Unshare,
}

/// The programs and privileges that a build needs. They are checked before the build starts.
#[derive(Debug)]
pub(super) struct ImageBuildTools {
    mmdebstrap: PathBuf,
    privileges: BuildPrivileges,
    /// The temporary directory, if fleetbox runs as root. Otherwise mmdebstrap creates and removes its own, which
    /// belongs to the user's subordinate IDs.
    scratch: Option<BuildScratchDir>,
    /// The `PATH` for the tools.
    search_path: OsString,
}

impl ImageBuildTools {
    pub(super) fn find(arch: Arch, cancel: &Cancel) -> Result<Self> {
        // mke2fs is in an sbin directory, which an ordinary user's PATH lacks.
        let mut search_path = env::os(env::SEARCH_PATH).unwrap_or_default();
        search_path.push(":/usr/local/sbin:/usr/sbin:/sbin");
        let mmdebstrap = find_program("mmdebstrap", &search_path)?;
        // `finish.sh` finds mke2fs through the same PATH. This only reports its absence before the long first step.
        find_program("mke2fs", &search_path)?;

        if arch != Arch::host() && !can_emulate(arch) {
            return Err(Error::new(
                ErrorKind::HostUnsupported,
                format!("cannot build the image because this host cannot run {arch} programs"),
            )
            .hint(format!(
                "they need an emulator: {}, or build on a host of that architecture",
                HostPackage::UserEmulation.hint()
            )));
        }

        let is_root = rustix::process::geteuid().is_root();
        let privileges = if is_root { BuildPrivileges::Root } else { BuildPrivileges::Unshare };
        let scratch = if is_root { Some(BuildScratchDir::new()?) } else { None };
        let mut tools = Self { mmdebstrap, privileges, scratch, search_path };
        if let Err(error) = tools.probe(cancel) {
            // A cancelled probe says nothing about namespaces, so it must not lead to the fallback.
            cancel.check()?;
            // An ordinary user cannot build without a user namespace. Root only needs namespaces so that the kernel
            // removes mmdebstrap's mounts and processes if fleetbox is killed.
            if !is_root {
                return Err(error);
            }
            log::warn!(
                "{}; if fleetbox is killed, the build will leave its mounts behind",
                error.report()
            );
            tools.privileges = BuildPrivileges::RootWithoutNamespaces;
        }
        Ok(tools)
    }

    /// Runs `true` to check that the namespaces can be created, rather than failing a minute into the build.
    fn probe(&self, cancel: &Cancel) -> Result<()> {
        let mut command = self.privileged_script("true")?;
        command.stdin(Stdio::null()).stdout(Stdio::null());
        if self.privileges == BuildPrivileges::Root {
            return child::run(command, "create namespaces for the build", cancel, &|_| {});
        }
        let probed = child::run(command, "become root in a user namespace", cancel, &|_| {});
        probed.map_err(|error| {
            error.hint(format!(
                "this needs newuidmap: {}, and assign subordinate ids to the user: usermod \
                --add-subuids 100000-165535 --add-subgids 100000-165535 USER; or build as root",
                HostPackage::IdMaps.hint()
            ))
        })
    }

    fn temporary_dir(&self) -> PathBuf {
        match &self.scratch {
            Some(dir) => dir.path().to_owned(),
            None => scratch::parent_dir(),
        }
    }

    /// Creates a command for `program` with the build's environment.
    fn command(&self, program: &Path) -> Result<Command> {
        #[expect(clippy::disallowed_methods, reason = "an image build runs external tools")]
        let mut command = match self.privileges {
            BuildPrivileges::Root => scratch::command_in_namespaces(program),
            BuildPrivileges::RootWithoutNamespaces | BuildPrivileges::Unshare => {
                Command::new(program)
            }
        };
        command.env("PATH", &self.search_path).env("LC_ALL", "C.UTF-8").current_dir("/");
        command.env("TMPDIR", self.temporary_dir());

        // fleetbox accepts the proxy variables in either case, but apt only reads the lowercase ones.
        for scheme in ["http", "https"] {
            if let Some(proxy) = env::proxy(scheme)? {
                command.env(format!("{scheme}_proxy"), proxy);
            }
        }
        if let Some(hosts) = env::no_proxy()? {
            command.env("no_proxy", hosts);
        }
        Ok(command)
    }

    /// Creates a command that runs a shell script as root, or as root of a user namespace like mmdebstrap's own.
    fn privileged_script(&self, script: &str) -> Result<Command> {
        let mut command = if self.privileges == BuildPrivileges::Unshare {
            let mut command = self.command(&self.mmdebstrap)?;
            command.args(["--unshare-helper", "sh"]);
            command
        } else {
            self.command(Path::new("sh"))?
        };
        // The last argument becomes `$0`, so the caller's arguments start at `$1`.
        command.args(["-c", script, "fleetbox-build"]);
        Ok(command)
    }
}

fn find_program(program: &str, search_path: &OsStr) -> Result<PathBuf> {
    for dir in std::env::split_paths(search_path) {
        let path = dir.join(program);
        if path.is_file() {
            return Ok(path);
        }
    }
    let message = format!("building an image needs {program}, which is not on PATH");
    Err(Error::new(ErrorKind::HostUnsupported, message).hint(HostPackage::ImageTools.hint()))
}

/// Whether the kernel is configured to run programs for `arch` through QEMU's user-mode emulator.
fn can_emulate(arch: Arch) -> bool {
    Path::new("/proc/sys/fs/binfmt_misc").join(format!("qemu-{}", arch.as_str())).exists()
}

/// Runs mmdebstrap, which installs the packages and writes the resulting root directory to `tar`.
pub(super) fn install_packages(
    tools: &ImageBuildTools,
    build: &DebianBuild,
    tar: &File,
    report: &(dyn Fn(String) + Sync),
    cancel: &Cancel,
) -> Result<()> {
    // These files are removed when dropped, so they must outlive the command.
    let source_files = write_apt_sources(build, &tools.temporary_dir())?;

    let kernel = format!("linux-image-cloud-{}", build.arch.debian());
    let mut packages: Vec<&str> = PACKAGES.to_vec();
    packages.push(&kernel);
    packages.extend(build.options.packages.iter().map(String::as_str));

    let mode = match tools.privileges {
        BuildPrivileges::Unshare => "--mode=unshare",
        BuildPrivileges::Root | BuildPrivileges::RootWithoutNamespaces => "--mode=root",
    };
    let mut command = tools.command(&tools.mmdebstrap)?;
    command.args([mode, "--variant=apt", "--format=tar"]);
    command.arg(format!("--architectures={}", build.arch.debian()));
    if build.arch != Arch::host() {
        // `ImageBuildTools::find` has already checked for an emulator. mmdebstrap's own check would require arch-test.
        command.arg("--skip=check/qemu");
    }
    command.arg(format!("--include={}", packages.join(",")));
    command.args(host_proxy_options());
    // The positional arguments are the suite, the output ("-" for standard output), and the source files.
    command.args([build.suite, "-"]);
    command.args(source_files.iter().map(NamedTempFile::path));

    let output = tar
        .try_clone()
        .map_err(|e| Error::new(ErrorKind::Io, "cannot build an image").source(e))?;
    command.stdin(Stdio::null()).stdout(output);

    let on_line = |line: &str| {
        if let Some(message) = line.strip_prefix("I: ")
            && REPORTED_STEPS.iter().any(|step| message.starts_with(step))
        {
            report(message.trim_end_matches('.').to_owned());
        }
    };
    child::run(command, "install the image's packages", cancel, &on_line)
}

/// Writes the build's apt sources to temporary files in `dir`, one for each format that is in use.
fn write_apt_sources(build: &DebianBuild, dir: &Path) -> Result<Vec<NamedTempFile>> {
    let sources = apt::sources(Path::new("/etc/apt"), build.suite, build.options.mirror.as_deref());
    if sources.lines.contains(apt::KEYRING) && !Path::new(apt::KEYRING).exists() {
        return Err(Error::new(
            ErrorKind::HostUnsupported,
            "the Debian archive keyring is not installed on this host",
        )
        .hint("sudo apt-get install debian-archive-keyring"));
    }

    let write_error = |e| Error::io("write a file in", dir, e);
    let mut files = Vec::new();
    // apt has two formats: one line per source in `.list` files, and deb822 stanzas in `.sources` files.
    for (extension, text) in [(".list", &sources.lines), (".sources", &sources.stanzas)] {
        if text.is_empty() {
            continue;
        }
        // `finish.sh` finds the image's copies of these files by their prefix, and renames them.
        let mut file = tempfile::Builder::new()
            .prefix("fleetbox-")
            .suffix(extension)
            .tempfile_in(dir)
            .map_err(write_error)?;
        file.write_all(text.as_bytes()).map_err(write_error)?;
        files.push(file);
    }
    Ok(files)
}

/// Turns the proxy settings of the host's apt into mmdebstrap options.
///
/// The host may only reach its mirrors through a proxy, and mmdebstrap does not read these settings itself. `finish.sh`
/// removes them from the image again.
fn host_proxy_options() -> Vec<String> {
    // A host without apt-config has no apt, and therefore no proxy settings for it.
    #[expect(clippy::disallowed_methods, reason = "only apt knows its own settings")]
    let Ok(dump) = Command::new("apt-config").arg("dump").stderr(Stdio::null()).output() else {
        return Vec::new();
    };

    // Each line has the form `Name "value";`.
    let mut options = Vec::new();
    for line in String::from_utf8_lossy(&dump.stdout).lines() {
        let is_proxy =
            line.starts_with("Acquire::http::Proxy") || line.starts_with("Acquire::https::Proxy");
        let is_empty = line.ends_with("\"\";");
        if is_proxy && !is_empty {
            options.push(format!("--aptopt={}", line.trim_end_matches(';')));
        }
    }
    options
}

/// Runs `finish.sh`, which unpacks `tar`, removes the traces of the build, and writes the result to `disk` as ext4.
pub(super) fn write_file_system(
    tools: &ImageBuildTools,
    tar: &File,
    disk: &File,
    partition: &RootPartition,
    cancel: &Cancel,
) -> Result<()> {
    let write_error =
        |e| Error::new(ErrorKind::Io, "cannot write the image's file system").source(e);

    // Inside a user namespace, the script may not be allowed to open our files by path. It gets them as standard input
    // and output instead, with the disk already positioned at the partition.
    let mut output = disk.try_clone().map_err(write_error)?;
    output.seek(SeekFrom::Start(partition.offset_bytes)).map_err(write_error)?;
    let length_kib = partition.length_bytes >> 10;
    let mut command = tools.privileged_script(include_str!("finish.sh"))?;
    command
        .arg(&partition.partition_uuid)
        .arg(length_kib.to_string())
        .stdin(tar.try_clone().map_err(write_error)?)
        .stdout(output);
    child::run(command, "write the image's file system", cancel, &|_| {})
}
