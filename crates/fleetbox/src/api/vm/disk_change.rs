//! Attaches, detaches and grows the disks of a running [`Vm`].
//!
//! The engine, which manages the VM's host, changes the disk files and the VM's hardware. This file then does the
//! guest's part: it waits for a new device to appear, or grows the partition and file system.

use std::time::Duration;

use super::{State, Vm};
use crate::api::inputs::InputRecorder;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::caller::FromCaller;
use crate::model::disk::{Disk, PlacedDisk, ROOT};

/// How long an attached disk may take to appear in the guest.
const DEVICE_TIMEOUT: Duration = Duration::from_mins(1);
const DEVICE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Grows the root partition and its file system, by running the cloud-init modules that did so at the first boot.
const GROW_ROOT_SCRIPT: &str = "for module in growpart resizefs; do cloud-init single --name $module --frequency always || exit; done";

impl Vm {
    /// Hot-plugs a disk, waits for it to appear in the guest, and returns its [path](crate::VmDisk::path). Requires a
    /// free [slot](crate::VmBuilder::disk_slots).
    ///
    /// The disk stays attached across restarts and is included in snapshots. If an identical disk is or was attached to
    /// this VM, it is reused with its contents. If the future is dropped early, call this method again.
    ///
    /// # Errors
    /// - Any error listed for [`VmBuilder::disk`](crate::VmBuilder::disk).
    /// - [`ErrorKind::Unsupported`] if the backend lacks [`Capability::Disks`](crate::Capability::Disks).
    /// - [`ErrorKind::Conflict`] if no slot is free or the VM is paused.
    /// - [`ErrorKind::NotRunning`] if the VM is not running.
    /// - [`ErrorKind::TimedOut`] if the disk does not appear in the guest. It stays attached.
    ///
    /// All but the last are checked up front.
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// let vm = fleetbox::Vm::builder("nas").disk_slots(1).start().await?;
    /// let spare = vm.attach_disk("spare:10G").await?;
    /// vm.ssh(&format!("sudo mkfs.ext4 {spare}")).await?;
    /// vm.detach_disk("spare").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn attach_disk(&self, disk: impl Into<Disk>) -> Result<String> {
        let disk = disk.into();
        self.check_can_change_disks("attach disks").await?;
        if let Some(file) = disk.host_file() {
            // If this is part of a test's cached setup, a change to the file must make the setup run again.
            InputRecorder::note_copy(self, file);
        }

        // If the host is remote, it first needs a copy of the disk's source file. `FromCaller` marks the path as the
        // user's own, since a path that came from a remote host must never be uploaded.
        let (sent_disk, uploads) =
            self.engine().send_disk(FromCaller::argument(&disk), self.record().spec.arch).await?;
        self.engine()
            .attach_disk(self.id(), sent_disk, uploads)
            .await
            .map_err(|e| self.label_error(e))?;
        self.wait_for_device(&disk).await
    }

    /// Waits until the guest has found a newly attached disk, and returns its device path.
    async fn wait_for_device(&self, disk: &Disk) -> Result<String> {
        let path = disk.guest_path();
        // udev creates the link as soon as the first controller of a multipath disk appears. Each controller is a block
        // device with the same World Wide Name, so count those to wait for all of them.
        let and_all_controllers = match disk.controllers() {
            1 => String::new(),
            count => format!(
                " && [ $(lsblk -dno WWN | grep -c {:016x}) = {count} ]",
                disk.world_wide_name()
            ),
        };
        let pause_s = DEVICE_POLL_INTERVAL.as_secs_f64();
        let script = format!("until [ -b {path} ]{and_all_controllers}; do sleep {pause_s}; done");

        let mut command = self.shell(script);
        command.timeout(DEVICE_TIMEOUT).run().await.map_err(|e| {
            self.label_error(e.within(format!("{path} did not appear in the guest"))).hint(
                "the guest needs udev, CONFIG_HOTPLUG_PCI_ACPI and a driver for the disk's bus",
            )
        })?;
        Ok(path)
    }

    /// Detaches an extra disk from the running VM and waits for the guest to release it, which happens even if the disk
    /// is in use. The contents are kept for a later [`Vm::attach_disk`]. Does nothing if the disk is already detached.
    ///
    /// # Errors
    /// - [`ErrorKind::NotFound`] if the VM has no extra disk with this name.
    /// - [`ErrorKind::NotRunning`] if the VM is not running.
    /// - [`ErrorKind::Conflict`] if the VM is paused.
    /// - [`ErrorKind::TimedOut`] if the guest does not react.
    pub async fn detach_disk(&self, name: &str) -> Result<()> {
        self.check_can_change_disks("detach disks").await?;
        let name = self.placed_disk(name).await?.name;
        self.engine().detach_disk(self.id(), name).await.map_err(|e| self.label_error(e))
    }

    /// Grows the running VM's root disk to the given size, along with its partition and file system. If the future is
    /// dropped early, call this method again.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidSpec`] if the disk would shrink or exceed 64 TiB.
    /// - [`ErrorKind::Unsupported`] if the disk is durable or the backend lacks
    ///   [`Capability::Disks`](crate::Capability::Disks).
    /// - [`ErrorKind::NotRunning`] if the VM is not running.
    /// - [`ErrorKind::CommandFailed`] if the guest cannot grow its file system.
    ///
    /// All but the last are checked up front.
    pub async fn grow_disk_gib(&self, disk_gib: u32) -> Result<()> {
        self.check_can_change_disks("grow disks").await?;
        self.engine().grow_disk(self.id(), disk_gib).await.map_err(|e| self.label_error(e))?;
        self.shell(GROW_ROOT_SCRIPT).sudo().prefer_agent().run().await.map(drop)
    }

    /// Fails unless the backend can change disks and the VM is running. `action` completes the message "cannot …".
    async fn check_can_change_disks(&self, action: &str) -> Result<()> {
        self.require_capability(action, |can| can.disks)?;
        match self.state().await? {
            State::Running => Ok(()),
            State::Stopped => Err(Error::not_running(self.name())),
            State::Paused => {
                let message = format!("cannot {action} while the VM is paused");
                Err(self
                    .label_error(Error::new(ErrorKind::Conflict, message).hint("resume it first")))
            }
        }
    }

    /// Looks up an extra disk, attached or not, in the VM's current record. A `PlacedDisk` is a `Disk` as that record
    /// stores it.
    pub(super) async fn placed_disk(&self, name: &str) -> Result<PlacedDisk> {
        let disks = self.current_record().await?.placed_disks;
        if let Some(placed) = disks.iter().find(|placed| placed.name.as_str() == name) {
            return Ok(placed.clone());
        }

        let mut names = vec![ROOT];
        for placed in &disks {
            names.push(placed.name.as_str());
        }
        let error = Error::new(ErrorKind::NotFound, format!("there is no extra disk {name:?}"));
        Err(self.label_error(error.hint(format!("available disks: {}", names.join(", ")))))
    }
}
