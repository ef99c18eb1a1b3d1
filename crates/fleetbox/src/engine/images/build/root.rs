//! Owns making the image's root file system: mmdebstrap installs it, mke2fs packs it. Only root or a user namespace can
//! give the files their owners. It must not choose where the result is kept.

use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::disk::RootPartition;
use super::{DebianBuild, apt, child, temporary_file};
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::work::Cancel;
use crate::engine::images::scratch::{self, BuildScratchDir};
use crate::model::spec::Arch;
use crate::sys::packages::HostPackage;

/// The packages that are installed beside the essential packages and the kernel. Some are not needed to boot or by
/// cloud-init itself: sudo is for the user, libpam-systemd makes logins sessions, locales is there because cloud-init
/// asks for it, and fdisk and cloud-guest-utils grow the root partition.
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

/// How a step gets the right to give files to any user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BuildPrivileges {
    Root,
    /// As root of a host, such as a container, that forbids new namespaces.
    RootWithoutNamespaces,
    /// As root of a user namespace with subordinate ids, which mmdebstrap makes.
    Unshare,
}

/// The programs that the build needs. They are found before it begins.
#[derive(Debug)]
pub(super) struct ImageBuildTools {
    mmdebstrap: PathBuf,
    privileges: BuildPrivileges,
    /// The directory for the files of root's build. For other users mmdebstrap makes one that belongs to their
    /// subordinate ids, and removes it.
    scratch: Option<BuildScratchDir>,
    search_path: std::ffi::OsString,
}

impl ImageBuildTools {
    pub(super) fn find(arch: Arch, cancel: &Cancel) -> Result<Self> {
        // An ordinary user's PATH lacks the sbin directories, where mke2fs is.
        let mut search_path = env::os(env::SEARCH_PATH).unwrap_or_default();
        search_path.push(":/usr/local/sbin:/usr/sbin:/sbin");
        let find = |program: &str| {
            std::env::split_paths(&search_path)
                .map(|dir| dir.join(program))
                .find(|path| path.is_file())
                .ok_or_else(|| {
                    Error::new(
                        ErrorKind::HostUnsupported,
                        format!("building an image needs {program}, which is not on PATH"),
                    )
                    .hint(HostPackage::ImageTools.hint())
                })
        };
        let mmdebstrap = find("mmdebstrap")?;
        find("mke2fs")?;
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
        let scratch = is_root.then(BuildScratchDir::new).transpose()?;
        let mut tools = Self { mmdebstrap, privileges, scratch, search_path };
        if let Err(error) = tools.probe(cancel) {
            cancel.check()?;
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

    /// Checks that the namespaces can be made, before the build spends a minute.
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
        self.scratch.as_ref().map_or_else(scratch::parent_dir, |scratch| scratch.path().to_owned())
    }

    fn command(&self, program: &Path) -> Result<Command> {
        #[expect(clippy::disallowed_methods, reason = "mmdebstrap and its kin do the work")]
        let mut command = match self.privileges {
            BuildPrivileges::Root => scratch::command_in_namespaces(program),
            BuildPrivileges::RootWithoutNamespaces | BuildPrivileges::Unshare => {
                Command::new(program)
            }
        };
        command.env("PATH", &self.search_path).env("LC_ALL", "C.UTF-8").current_dir("/");
        command.env("TMPDIR", self.temporary_dir());
        // apt knows these variables in lowercase only.
        for scheme in ["http", "https"] {
            command.envs(env::proxy(scheme)?.map(|proxy| (format!("{scheme}_proxy"), proxy)));
        }
        command.envs(env::no_proxy()?.map(|hosts| ("no_proxy", hosts)));
        Ok(command)
    }

    /// A command that runs `script` as root, or as root of a user namespace in which the image's root can be unpacked.
    fn privileged_script(&self, script: &str) -> Result<Command> {
        let mut command = if self.privileges == BuildPrivileges::Unshare {
            let mut command = self.command(&self.mmdebstrap)?;
            command.args(["--unshare-helper", "sh"]);
            command
        } else {
            self.command(Path::new("sh"))?
        };
        command.args(["-c", script, "fleetbox-build"]);
        Ok(command)
    }
}

fn can_emulate(arch: Arch) -> bool {
    Path::new("/proc/sys/fs/binfmt_misc").join(format!("qemu-{}", arch.as_str())).exists()
}

/// Installs the packages and writes the root to `tar`.
pub(super) fn install_packages(
    tools: &ImageBuildTools,
    recipe: &DebianBuild,
    tar: &File,
    say: &(dyn Fn(String) + Sync),
    cancel: &Cancel,
) -> Result<()> {
    let sources =
        apt::sources(Path::new("/etc/apt"), recipe.suite, recipe.options.mirror.as_deref());
    if sources.lines.contains(apt::KEYRING) && !Path::new(apt::KEYRING).exists() {
        return Err(Error::new(
            ErrorKind::HostUnsupported,
            "the Debian archive keyring is not installed on this host",
        )
        .hint("sudo apt-get install debian-archive-keyring"));
    }
    let files = [(".list", &sources.lines), (".sources", &sources.stanzas)];
    let files: Vec<_> = files
        .into_iter()
        .filter(|(_, text)| !text.is_empty())
        .map(|(extension, text)| temporary_file(&tools.temporary_dir(), extension, text))
        .collect::<Result<_>>()?;
    let kernel = format!("linux-image-cloud-{}", recipe.arch.debian());
    let mut packages: Vec<&str> = PACKAGES.to_vec();
    packages.push(&kernel);
    packages.extend(recipe.options.packages.iter().map(String::as_str));

    let mut command = tools.command(&tools.mmdebstrap)?;
    command
        .arg(if tools.privileges == BuildPrivileges::Unshare {
            "--mode=unshare"
        } else {
            "--mode=root"
        })
        .args(["--variant=apt", "--format=tar"])
        .arg(format!("--architectures={}", recipe.arch.debian()))
        // `ImageBuildTools::find` has checked that the programs can run. mmdebstrap would need arch-test for that.
        .args((recipe.arch != Arch::host()).then_some("--skip=check/qemu"))
        .arg(format!("--include={}", packages.join(",")))
        .args(host_proxy_options())
        .args([recipe.suite, "-"])
        .args(files.iter().map(|(_, path)| path))
        .stdin(Stdio::null())
        .stdout(
            tar.try_clone()
                .map_err(|e| Error::new(ErrorKind::Io, "cannot build an image").source(e))?,
        );
    let line = |text: &str| {
        let steps = ["downloading packages", "extracting", "installing", "creating tarball"];
        if let Some(step) = text.strip_prefix("I: ")
            && steps.iter().any(|known| step.starts_with(known))
        {
            say(step.trim_end_matches('.').to_owned());
        }
    };
    child::run(command, "install the image's packages", cancel, &line)
}

/// The proxy settings of the host's apt, which may reach its mirrors only through a proxy. mmdebstrap does not read
/// them by itself. They are removed from the image again.
fn host_proxy_options() -> Vec<String> {
    // Without apt-config there is no apt, and no proxy setting.
    #[expect(clippy::disallowed_methods, reason = "only apt knows its own settings")]
    let Ok(dump) = Command::new("apt-config").arg("dump").stderr(Stdio::null()).output() else {
        return Vec::new();
    };
    String::from_utf8_lossy(&dump.stdout)
        .lines()
        .filter(|line| {
            ["Acquire::http::Proxy", "Acquire::https::Proxy"]
                .iter()
                .any(|key| line.starts_with(key))
                && !line.ends_with("\"\";")
        })
        .map(|line| format!("--aptopt={}", line.trim_end_matches(';')))
        .collect()
}

/// Unpacks `tar`, runs the last step, and writes the root as ext4 into its partition of `disk`.
pub(super) fn write_file_system(
    tools: &ImageBuildTools,
    tar: &File,
    disk: &File,
    layout: &RootPartition,
    cancel: &Cancel,
) -> Result<()> {
    let io = |e| Error::new(ErrorKind::Io, "cannot write the image's file system").source(e);
    // The step gets the open file at the place of the partition, as it may have no access to the file's name.
    let mut partition = disk.try_clone().map_err(io)?;
    partition.seek(SeekFrom::Start(layout.offset_bytes)).map_err(io)?;
    let mut command = tools.privileged_script(include_str!("finish.sh"))?;
    command
        .arg(&layout.partition_uuid)
        .arg((layout.length_bytes >> 10).to_string())
        .stdin(tar.try_clone().map_err(io)?)
        .stdout(partition);
    child::run(command, "write the image's file system", cancel, &|_| {})
}
