//! The [`VmBuilder`] options for booting a custom kernel or modules, and for debugging them.
//!
//! The setters only store their values. The start validates them. Modules reach the guest as a fixture (a read-only
//! copy of host files) at `/lib/modules/RELEASE`, here called the *modules drive*.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use super::VmBuilder;
use crate::model::kernel::{CONFIG_BYTES_MAX, MODULES, is_package};
use crate::model::spec::absolute;
use crate::sys::user;

/// The drivers that a kernel needs to reach its root disk and the network.
const BOOT_DRIVERS: [&str; 4] = ["VIRTIO_PCI", "VIRTIO_BLK", "VIRTIO_NET", "EXT4_FS"];

impl VmBuilder {
    /// Boots the image with a custom kernel. Default: the kernel in the image.
    ///
    /// On x86, pass a bzImage or a vmlinux built with `CONFIG_PVH`. On Arm, pass an Image, which may be compressed with
    /// gzip or as EFI zboot. You can also pass a build tree or a Debian package; these also provide
    /// [modules](VmBuilder::modules) and `/boot/config-RELEASE`. If the kernel is split across several packages,
    /// fleetbox looks for the others in the same directory.
    ///
    /// The file is read at every start, so [`Vm::power_cycle`](crate::Vm::power_cycle) picks up a rebuilt kernel.
    /// Snapshots include the kernel, and each build gets its own golden snapshot.
    ///
    /// The start fails with [`ErrorKind::InvalidPath`](crate::ErrorKind::InvalidPath) if the file cannot be read. It
    /// fails before booting with [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if the file is not a
    /// complete kernel for the guest architecture. For a kernel built with `CONFIG_IKCONFIG`, that error also lists
    /// missing options, such as `CONFIG_VIRTIO_BLK`.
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
        self.add_option_with("kernel.file", absolute(path.into()), |spec, path| {
            spec.kernel.file = Some(path);
        })
    }

    /// Boots with a custom initrd, which is read the same way as a custom [kernel](VmBuilder::kernel). By default, the
    /// image's kernel uses the image's initrd, and a custom kernel gets a small initramfs with the modules it needs to
    /// boot.
    pub fn initrd(self, path: impl Into<PathBuf>) -> Self {
        self.add_option_with("kernel.initrd", absolute(path.into()), |spec, path| {
            spec.kernel.initrd = Some(path);
        })
    }

    /// Appends arguments to the kernel command line, whichever kernel the VM boots. Can be called repeatedly. The start
    /// fails with [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if the command line exceeds 2047 bytes, or
    /// if the kernel is started by the image's boot loader.
    ///
    /// `fleetbox.omit=NAME,NAME` removes arguments that fleetbox adds itself, such as `mitigations` and `fsck.mode`.
    pub fn kernel_args(self, args: &str) -> Self {
        self.add_option_with("kernel.args", format!(" {args}"), |spec, args| {
            spec.kernel.args += &args;
        })
    }

    /// Adds modules to `/lib/modules/RELEASE`, for the image's kernel or a custom [kernel](VmBuilder::kernel). They are
    /// read at every start, like a [fixture](VmBuilder::fixture), and take precedence over the image's modules.
    ///
    /// `dir` is a `.ko` file, a directory of them (installed or not), a build tree or a Debian package. Modules needed
    /// for booting are also added to an initramfs. The start fails with
    /// [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if the modules were built for a different kernel
    /// release, or if there are two builds of one module.
    ///
    /// If the kernel comes from a package or a build tree, these modules are added to its own, overriding any with the
    /// same name. A complete set, identified by its `modules.builtin` file, replaces them all.
    pub fn modules(self, dir: impl Into<PathBuf>) -> Self {
        self.fixture(dir, MODULES)
    }

    /// Enables lean boot, which skips systemd and cloud-init and takes only seconds. Default: `false`.
    ///
    /// A small init mounts file systems, configures the network and starts sshd. The root file system is provisioned by
    /// one full boot of the image, shared by all kernels; user data is applied during that boot. Waiting for a unit or
    /// the journal fails with [`ErrorKind::Unsupported`](crate::ErrorKind::Unsupported).
    pub fn lean(self, lean: bool) -> Self {
        self.add_option("kernel.lean", move |spec| spec.kernel.lean = lean)
    }

    /// Starts a gdb stub on a free loopback port on the host. Default: `false`. Requires
    /// [`Capability::Debug`](crate::Capability::Debug).
    ///
    /// The kernel boots with `nokaslr`, unless it is started by [firmware](VmBuilder::firmware) and the image's boot
    /// loader. A progress event shows the command to connect with, and [`VmInfo::gdb`](crate::VmInfo::gdb) contains the
    /// address. Any user on the host can connect to the stub and take control of the VM.
    pub fn gdb(self, gdb: bool) -> Self {
        self.add_option("hardware.gdb", move |spec| spec.hardware.gdb = gdb)
    }

    /// Leaves the VM running, [detached](VmBuilder::detached), if its boot or user data fails. Default: `false`.
    ///
    /// The start still returns an error. Use [`Vm::find`](crate::Vm::find) to inspect the VM's console and memory, and
    /// destroy it when you are done. This option disables [warm starts](VmBuilder::warm).
    pub fn keep_failed(mut self, keep: bool) -> Self {
        self.keep_failed = keep;
        self
    }
}

/// Whether the path given to [`VmBuilder::kernel`] should also provide the modules drive, because it comes with modules
/// or a kernel configuration for the guest.
pub(super) fn brings_guest_files(kernel: &Path) -> bool {
    // Building the modules writes `modules.order` into a build tree.
    let has_modules = is_package(kernel) || kernel.join("modules.order").exists();
    if has_modules {
        return true;
    }

    // A build tree without built modules only offers its configuration. Its kernel may rely on the image's modules,
    // which the drive would hide. So it only gets the drive if it can boot without any module.
    let config_path = kernel.join(".config");
    if !config_path.is_file() {
        return false;
    }
    let read = || io::read_to_string(File::open(&config_path)?.take(CONFIG_BYTES_MAX));
    // Under sudo, the file is read with the rights of the invoking user.
    let Ok(config) = user::as_invoking(read).flatten() else { return false };
    BOOT_DRIVERS.iter().all(|driver| config.contains(&format!("CONFIG_{driver}=y\n")))
}
