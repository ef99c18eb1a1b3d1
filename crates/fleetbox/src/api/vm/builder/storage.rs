//! The [`VmBuilder`] options that give a guest more storage: fixtures (read-only copies of host directories), live
//! mounts of host directories, and extra disks.
//!
//! The setters only store their values. The start validates them.

use std::path::PathBuf;

use super::VmBuilder;
use crate::model::disk::Disk;
use crate::model::fixture::{self, Fixture, FixtureSpec};
use crate::model::mount::LiveMount;
use crate::model::spec::absolute;

impl VmBuilder {
    /// Makes a host directory available read-only in the guest, at the absolute path `guest`. Each call adds a
    /// directory. See [`Fixture`] for how the files appear in the guest, and use [`VmBuilder::fixtures`] to preserve
    /// file modes.
    ///
    /// The list of fixtures is fixed when the VM is created. Their contents are packed whenever a start boots or
    /// restores the VM, and stay the same until it stops, even across reboots and resets. Snapshots include the packed
    /// contents, which a fork keeps until its next start. Golden snapshots ([`VmBuilder::warm`]) do not include
    /// fixtures, so changing a fixture does not invalidate them.
    ///
    /// The start fails with:
    /// - [`ErrorKind::InvalidPath`](crate::ErrorKind::InvalidPath), up front, if `host` is not a directory or contains
    ///   the state directory, or if `guest` is relative, contains `..` or is a system directory such as `/` or `/etc`.
    /// - [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if there are more than 16 fixtures, or two with the
    ///   same path. Fixtures can be nested.
    /// - [`ErrorKind::InvalidPath`](crate::ErrorKind::InvalidPath), before booting, if a fixture is unreadable or
    ///   contains an unsupported file type.
    /// - [`ErrorKind::Conflict`](crate::ErrorKind::Conflict), before booting, if files change while they are being
    ///   packed.
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// use fleetbox::Vm;
    ///
    /// let vm = Vm::builder("web").fixture("tests/site", "/srv/site").start().await?;
    /// assert!(vm.ssh("ls /srv/site").await?.contains("index.html"));
    /// # Ok(())
    /// # }
    /// ```
    pub fn fixture(self, host: impl Into<PathBuf>, guest: impl Into<String>) -> Self {
        self.fixtures([Fixture::new(host, guest)])
    }

    /// Adds several [fixtures](VmBuilder::fixture), which may [keep their modes](Fixture::preserve_modes).
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// use fleetbox::{Fixture, Vm};
    ///
    /// let tools = Fixture::new("target/debug", "/opt/tools").preserve_modes();
    /// let vm = Vm::builder("web").fixtures([tools]).start().await?;
    /// vm.ssh("/opt/tools/server --version").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn fixtures<I: IntoIterator<Item: Into<Fixture>>>(self, fixtures: I) -> Self {
        let added: Vec<_> =
            fixtures.into_iter().map(|fixture| FixtureSpec::of(fixture.into())).collect();
        self.add_option("fixtures", move |spec| spec.fixtures.extend_from_slice(&added))
    }

    /// Mounts a host directory read-write in the guest. Each call adds a directory, up to eight.
    ///
    /// Changes on the host are visible in the guest immediately, but do not trigger inotify events. Your files appear
    /// to be owned by the guest user (1000), and files created by any user in the guest are owned by you on the host.
    ///
    /// Shared `mmap`, which many databases use, requires Linux 6.6 in the guest or `FLEETBOX_MOUNT_CACHE=1`. The start
    /// warns if neither applies.
    ///
    /// The guest can create anything in the directory, including links and setuid programs. A VM with a mount cannot be
    /// snapshotted, so it always boots cold. In tests, prefer a [fixture](VmBuilder::fixture).
    ///
    /// The start fails up front if a path would be invalid for a fixture. It also fails if the path to a kernel, disk,
    /// fixture or other mount escapes this directory through a symlink, which a guest could have created. It fails with
    /// [`ErrorKind::BackendUnavailable`](crate::ErrorKind::BackendUnavailable) if the host lacks virtiofsd 1.13,
    /// namespaces or a backend with [`Capability::Mounts`](crate::Capability::Mounts). If virtiofsd dies, the VM stops
    /// and reports why.
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// let vm = fleetbox::Vm::builder("dev").mount(".", "/src").start().await?;
    /// vm.ssh("make -C /src").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn mount(self, host: impl Into<PathBuf>, guest: &str) -> Self {
        self.live_mount(host.into(), guest, false)
    }

    /// Like [`VmBuilder::mount`], but the host rejects all writes, even from root in the guest.
    pub fn mount_read_only(self, host: impl Into<PathBuf>, guest: &str) -> Self {
        self.live_mount(host.into(), guest, true)
    }

    fn live_mount(self, host: PathBuf, guest: &str, read_only: bool) -> Self {
        let mount = LiveMount { host: absolute(host), guest: fixture::tidy(guest), read_only };
        self.add_option_with("mounts", mount, |spec, mount| spec.mounts.push(mount))
    }

    /// Adds an extra disk, given as a [`Disk`] or in its string form. Requires
    /// [`Capability::Disks`](crate::Capability::Disks).
    ///
    /// Each call adds a disk, up to 16, and disks appear on the PCI bus in that order.
    /// [`VmDisk::path`](crate::VmDisk::path) returns a disk's device path in the guest.
    ///
    /// The start fails up front with:
    /// - [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if a value is invalid, or two disks share a name or
    ///   serial number.
    /// - [`ErrorKind::InvalidPath`](crate::ErrorKind::InvalidPath) if a file cannot be read.
    /// - [`ErrorKind::Conflict`](crate::ErrorKind::Conflict) if a VMM is using the file.
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// use fleetbox::{Disk, Vm};
    ///
    /// let vm = Vm::builder("db").disk(Disk::blank("data", "10G")).disk("log:1G,bus=nvme").start().await?;
    /// vm.ssh(&format!("sudo mkfs.ext4 {}", vm.disk("data").path()?)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn disk(self, disk: impl Into<Disk>) -> Self {
        self.add_option_with("disks", disk.into(), |spec, disk| spec.disks.push(disk))
    }

    /// Reserves slots for hot-plugging disks with [`Vm::attach_disk`](crate::Vm::attach_disk). Default: none. A VM can
    /// have 16 slots and disks in total; a multipath disk counts as two.
    pub fn disk_slots(self, slots: u8) -> Self {
        self.add_option("disk_slots", move |spec| spec.disk_slots = slots)
    }
}
