//! Owns changing the disks of a running [`Vm`]: attaching, detaching and growing them. It must not know their files.

use std::time::Duration;

use super::{State, Vm};
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::caller::FromCaller;
use crate::model::disk::{Disk, PlacedDisk, ROOT};

/// How long a guest may take to show a disk that was attached, and the pause between its looks.
const DISK_APPEARS: Duration = Duration::from_mins(1);
const DISK_LOOK: Duration = Duration::from_millis(50);
/// Grows the root partition and its file system in the way of the first boot.
const GROW: &str = "for module in growpart resizefs; do cloud-init single --name $module --frequency always || exit; done";

impl Vm {
    /// Attaches a disk to the running VM, and returns its [path](crate::VmDisk::path) when the guest has it. The disk stays
    /// across restarts and is in snapshots. It needs a free [slot](crate::VmBuilder::disk_slots). If the VM has or had an
    /// equal disk, it gets that one, with its content. If the future is dropped early, call this again.
    ///
    /// # Errors
    /// Before any work: those of [`VmBuilder::disk`](crate::VmBuilder::disk); [`ErrorKind::Unsupported`] if the backend
    /// lacks [`Capability::Disks`](crate::Capability); [`ErrorKind::Conflict`] if no slot is free or the VM is paused;
    /// [`ErrorKind::NotRunning`]. [`ErrorKind::TimedOut`] if the guest does not show the disk, which stays attached.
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
        self.can_change("attach disks").await?;
        let (sent_disk, sent) =
            self.engine().send_disk(FromCaller::argument(&disk), self.record().spec.arch).await?;
        self.engine().attach_disk(self.id(), sent_disk, sent).await.map_err(|e| self.mine(e))?;
        let (path, pause) = (disk.guest_path(), DISK_LOOK.as_secs_f64());
        // The link appears with the first of two controllers.
        let both = match disk.controllers() {
            1 => String::new(),
            all => format!(
                " && [ $(lsblk -dno WWN | grep -c {:016x}) = {all} ]",
                disk.world_wide_name()
            ),
        };
        let mut waiting = self.shell(format!("until [ -b {path} ]{both}; do sleep {pause}; done"));
        waiting.timeout(DISK_APPEARS).run().await.map_err(|e| {
            self.mine(e.within(format!("the guest does not show {path}"))).hint(
                "the guest needs udev, CONFIG_HOTPLUG_PCI_ACPI and the driver of the disk's bus",
            )
        })?;
        Ok(path)
    }

    /// Takes a further disk out of the running VM, and returns when the guest has let it go. The guest does so even if it
    /// uses the disk. The disk keeps its content for [`Vm::attach_disk`]. Does nothing if it is detached already.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the VM has no further disk of this name; [`ErrorKind::NotRunning`];
    /// [`ErrorKind::Conflict`] if the VM is paused; [`ErrorKind::TimedOut`] if the guest does not react.
    pub async fn detach_disk(&self, name: &str) -> Result<()> {
        self.can_change("detach disks").await?;
        let name = self.placed_disk(name).await?.name;
        self.engine().detach_disk(self.id(), name).await.map_err(|e| self.mine(e))
    }

    /// Grows the root disk of the running VM to that size, with its partition and its file system. If the future is dropped
    /// early, call this again.
    ///
    /// # Errors
    /// Before any work: [`ErrorKind::InvalidSpec`] if the disk would shrink or be larger than 64 TiB;
    /// [`ErrorKind::Unsupported`] if the disk is durable or the backend lacks [`Capability::Disks`](crate::Capability);
    /// [`ErrorKind::NotRunning`]. [`ErrorKind::CommandFailed`] if the guest cannot grow its file system.
    pub async fn grow_disk_gib(&self, disk_gib: u32) -> Result<()> {
        self.can_change("grow disks").await?;
        self.engine().grow_disk(self.id(), disk_gib).await.map_err(|e| self.mine(e))?;
        self.shell(GROW).sudo().run().await.map(drop)
    }

    async fn can_change(&self, what: &str) -> Result<()> {
        self.able(what, |can| can.disks)?;
        match self.state().await? {
            State::Running => Ok(()),
            State::Stopped => Err(Error::not_running(self.name())),
            State::Paused => {
                let error =
                    Error::new(ErrorKind::Conflict, format!("cannot {what} of a paused machine"));
                Err(self.mine(error.hint("resume it first")))
            }
        }
    }

    pub(super) async fn placed_disk(&self, name: &str) -> Result<PlacedDisk> {
        let disks = self.current_record().await?.placed_disks;
        disks.iter().find(|placed| placed.name.as_str() == name).cloned().ok_or_else(|| {
            let names: Vec<&str> =
                [ROOT].into_iter().chain(disks.iter().map(|disk| disk.name.as_str())).collect();
            let error =
                Error::new(ErrorKind::NotFound, format!("there is no further disk {name:?}"));
            self.mine(error.hint(format!("the machine's disks: {}", names.join(", "))))
        })
    }
}
