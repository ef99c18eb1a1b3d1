//! Owns the options of a [`VmBuilder`] for directories of the host and for further disks. It must not check them.

use std::path::PathBuf;

use super::VmBuilder;
use crate::model::disk::Disk;
use crate::model::fixture::{self, Fixture, FixtureSpec};
use crate::model::mount::LiveMount;
use crate::model::spec::absolute;

impl VmBuilder {
    /// Shows the guest a directory of the host, read-only, at the absolute path `guest`. Each call adds a directory.
    /// [`Fixture`] describes what the guest sees, and [`VmBuilder::fixtures`] also takes fixtures that keep file modes.
    ///
    /// The list of fixtures is fixed when the VM is created. Their content is packed at each start that boots or
    /// restores the VM, and does not change until the VM ends, even at reboots and resets. A snapshot contains the
    /// packed content, and a fork has that content until it is started again. The golden machines of
    /// [`VmBuilder::warm`] contain no fixtures, so a changed fixture needs no new golden machine.
    ///
    /// The start fails before any work with [`ErrorKind::InvalidPath`](crate::ErrorKind::InvalidPath) if `host` is not
    /// a directory or contains the state root, or if `guest` is relative, contains `..` or is a directory that the
    /// guest needs for itself, such as `/` or `/etc`. It fails with
    /// [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if there are more than 16 fixtures, or two at one
    /// path; one fixture may be inside another. Before the boot it fails with `InvalidPath` if a fixture cannot be read
    /// or contains a file of an unsupported type, and with [`ErrorKind::Conflict`](crate::ErrorKind::Conflict) if files
    /// change while they are packed.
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
        let fixtures = fixtures.into_iter().map(|fixture| FixtureSpec::of(fixture.into()));
        let fixtures: Vec<_> = fixtures.collect();
        self.given("fixtures", move |spec| spec.fixtures.extend_from_slice(&fixtures))
    }

    /// Mounts a directory of the host in the guest, which reads and changes it while both run. Each call adds a directory,
    /// up to eight. The guest sees the host's changes at once, without inotify events. The caller's files belong to
    /// the guest's user (1000), and whatever any user of the guest makes belongs to the caller.
    ///
    /// Shared `mmap`, which many databases use, requires Linux 6.6 in the guest or `FLEETBOX_MOUNT_CACHE=1`. The start
    /// warns if neither applies.
    ///
    /// The guest can put anything there, also links and set-user-ID programs. A machine with a mount cannot be saved, so it
    /// always boots. For tests a [fixture](VmBuilder::fixture) is the better way.
    ///
    /// The start fails before any work if a path would be wrong for a fixture, or if the path of a kernel, disk, fixture or
    /// other mount leaves this directory by a link, which a guest may have made. It fails with
    /// [`ErrorKind::BackendUnavailable`](crate::ErrorKind::BackendUnavailable) if the host lacks virtiofsd 1.13, namespaces or
    /// a backend with [`Capability::Mounts`](crate::Capability). If virtiofsd dies, the machine ends and says so.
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

    /// Does the same as [`VmBuilder::mount`], but the host refuses all changes, also those of the guest's root.
    pub fn mount_read_only(self, host: impl Into<PathBuf>, guest: &str) -> Self {
        self.live_mount(host.into(), guest, true)
    }

    fn live_mount(self, host: PathBuf, guest: &str, read_only: bool) -> Self {
        let mount = LiveMount { host: absolute(host), guest: fixture::tidy(guest), read_only };
        self.with("mounts", mount, |spec, mount| spec.mounts.push(mount))
    }

    /// Adds a [`Disk`], or one in its text form. Each call adds a disk, in that order on the PCI bus; a VM has at most 16.
    /// [`VmDisk::path`](crate::VmDisk::path) tells its name in the guest. Disks need
    /// [`Capability::Disks`](crate::Capability).
    ///
    /// The start fails before any work with [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if a value is
    /// impossible or two disks have one name or serial number, with [`ErrorKind::InvalidPath`](crate::ErrorKind::InvalidPath)
    /// if a file cannot be read, and with [`ErrorKind::Conflict`](crate::ErrorKind::Conflict) if a monitor uses the file.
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
        self.with("disks", disk.into(), |spec, disk| spec.disks.push(disk))
    }

    /// Gives the machine free slots for disks that [`Vm::attach_disk`](crate::Vm::attach_disk) attaches while it runs.
    /// Default: none. Slots and disks are at most 16 together; a multipath disk counts twice.
    pub fn disk_slots(self, slots: u8) -> Self {
        self.given("disk_slots", move |spec| spec.disk_slots = slots)
    }
}
