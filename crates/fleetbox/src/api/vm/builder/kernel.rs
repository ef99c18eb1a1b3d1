//! Owns the options of a [`VmBuilder`] for people who bring or debug a kernel. It must not check them.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use super::VmBuilder;
use crate::model::kernel::{CONFIG_BYTES_MAX, MODULES, is_package};
use crate::model::spec::absolute;
use crate::sys::user;

impl VmBuilder {
    /// Boots the image with this kernel: a bzImage or a vmlinux with `CONFIG_PVH` for x86, an Image for Arm, also packed with
    /// gzip or as EFI zboot. It may also be a build tree or a Debian package, which bring their
    /// [modules](VmBuilder::modules) and `/boot/config-RELEASE`. The other packages of a split kernel are found in the same
    /// directory. Default: the image's own.
    ///
    /// The file is read at each start, so [`Vm::power_cycle`](crate::Vm::power_cycle) boots a rebuilt kernel. Snapshots contain
    /// the kernel, and each build has a golden machine of its own.
    ///
    /// The start fails with [`ErrorKind::InvalidPath`](crate::ErrorKind::InvalidPath) if the file cannot be read, and before
    /// the boot with [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if it is no whole kernel for the guest's
    /// architecture. Of a kernel with `CONFIG_IKCONFIG` that error also names missing options, such as `CONFIG_VIRTIO_BLK`.
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// let vm = fleetbox::Vm::builder("dev")
    ///     .kernel("linux/arch/x86/boot/bzImage")
    ///     .modules("installed/lib/modules/6.18.0")
    ///     .kernel_args("slub_debug=FZP")
    ///     .start()
    ///     .await?;
    /// vm.ssh("sudo modprobe dummy").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn kernel(self, path: impl Into<PathBuf>) -> Self {
        self.with("kernel.file", absolute(path.into()), |spec, path| spec.kernel.file = Some(path))
    }

    /// Boots with this initrd, which is read as a [kernel](VmBuilder::kernel) is. Default: the image's own for the image's
    /// kernel, and for another one a small initramfs with the modules that the boot needs.
    pub fn initrd(self, path: impl Into<PathBuf>) -> Self {
        self.with("kernel.initrd", absolute(path.into()), |spec, path| {
            spec.kernel.initrd = Some(path);
        })
    }

    /// Adds arguments to the end of the command line of any kernel that the VM boots. Each call adds more. The start fails
    /// with [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if the line gets longer than 2047 bytes, or if the
    /// image's own boot loader starts the kernel.
    ///
    /// `fleetbox.omit=NAME,NAME` removes arguments that fleetbox adds itself, such as `mitigations` and `fsck.mode`.
    pub fn kernel_args(self, args: &str) -> Self {
        self.with("kernel.args", format!(" {args}"), |spec, args| spec.kernel.args += &args)
    }

    /// Mounts the modules of the given [kernel](VmBuilder::kernel) at `/lib/modules/RELEASE`, as a
    /// [fixture](VmBuilder::fixture). `dir` is a directory with `.ko` files, installed or not, a build tree, or a
    /// Debian package. Those that the boot needs also go into an initramfs. The start fails with
    /// [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if they are for another release.
    ///
    /// If the kernel is a package or a build tree, these modules are added to its own and replace those of the same name.
    /// A complete set, which has a `modules.builtin`, replaces them all.
    pub fn modules(self, dir: impl Into<PathBuf>) -> Self {
        self.fixture(dir, MODULES)
    }

    /// Boots without systemd and cloud-init, in seconds: a small init mounts, configures the network and starts sshd.
    /// Default: no. The root is the one that a full boot of the image has provisioned, once for all kernels; user data is done
    /// in that boot. Waits for units or the journal fail with [`ErrorKind::Unsupported`](crate::ErrorKind::Unsupported).
    pub fn lean(self, lean: bool) -> Self {
        self.given("kernel.lean", move |spec| spec.kernel.lean = lean)
    }

    /// Gives the machine a stub for gdb at a free port of the host's loopback, and boots with `nokaslr`, unless a
    /// [firmware](VmBuilder::firmware) and the image's boot loader start the kernel. Default: no. A
    /// progress event has the command that connects, and [`VmInfo::gdb`](crate::VmInfo) the address. This needs
    /// [`Capability::Debug`](crate::Capability). Every user of the host can connect, and then controls the machine.
    pub fn gdb(self, gdb: bool) -> Self {
        self.given("hardware.gdb", move |spec| spec.hardware.gdb = gdb)
    }

    /// Leaves the machine running, [detached](VmBuilder::detached), if its boot or its user data fails. Default: no. The start
    /// still fails. [`Vm::find`](crate::Vm::find) then leads to its console and its memory; destroy it afterwards. Such a
    /// start is never [warm](VmBuilder::warm).
    pub fn keep_failed(mut self, keep: bool) -> Self {
        self.keep_failed = keep;
        self
    }
}

/// Whether a kernel comes with modules or a configuration, which the guest gets on the drive of the modules.
pub(super) fn brings_guest_files(kernel: &Path) -> bool {
    if is_package(kernel) || kernel.join("modules.order").exists() {
        return true;
    }
    // A tree without built modules may rely on the image's, which the drive would hide. It gets the drive only if it boots
    // without any module.
    let path = kernel.join(".config");
    let read = || io::read_to_string(File::open(&path)?.take(CONFIG_BYTES_MAX));
    path.is_file()
        && user::as_invoking(read).flatten().is_ok_and(|config| {
            let is_built_in = |driver| config.contains(&format!("CONFIG_{driver}=y\n"));
            ["VIRTIO_PCI", "VIRTIO_BLK", "VIRTIO_NET", "EXT4_FS"].into_iter().all(is_built_in)
        })
}
