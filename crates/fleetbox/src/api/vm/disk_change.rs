//! Owns changing the disks of a running [`Vm`]: attaching, detaching and growing them. It must not know their files.

use super::{State, Vm};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;
use crate::base::timeouts;
use crate::control::message::MemberAction;
use crate::engine::launch;
use crate::engine::prepare::further_disk;
use crate::model::disk::{self, Disk, PlacedDisk, ROOT};
use crate::model::record::VmRecord;
use crate::model::spec::DISK_GIB_MAX;
use crate::store::lock::{self, Lock};
use crate::store::paths::Paths;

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
        self.attach(&disk).await.map_err(|e| self.mine(e))?;
        let (path, pause) = (disk.guest_path(), timeouts::DISK_LOOK.as_secs_f64());
        // The link appears with the first of two controllers.
        let both = match disk.controllers() {
            1 => String::new(),
            all => format!(
                " && [ $(lsblk -dno WWN | grep -c {:016x}) = {all} ]",
                disk.world_wide_name()
            ),
        };
        let mut waiting = self.shell(format!("until [ -b {path} ]{both}; do sleep {pause}; done"));
        waiting.timeout(timeouts::DISK_APPEARS).run().await.map_err(|e| {
            self.mine(e.within(format!("the guest does not show {path}"))).hint(
                "the guest needs udev, CONFIG_HOTPLUG_PCI_ACPI and the driver of the disk's bus",
            )
        })?;
        Ok(path)
    }

    async fn attach(&self, disk: &Disk) -> Result<()> {
        let (_lock, mut record) = self.record_to_change("attach disks").await?;
        let others =
            record.placed_disks.iter().map(|placed| &placed.disk).filter(|other| *other != disk);
        disk::check(&others.chain([disk]).cloned().collect::<Vec<_>>())?;
        let known = record.placed_disks.iter().position(|placed| placed.disk == *disk);
        let slots = match known.map(|place| &record.placed_disks[place]) {
            Some(placed) if placed.is_attached() => placed.slots.clone(),
            _ => disk::free_slots(disk, &record.placed_disks, record.spec.all_disk_slots())?,
        };
        let (member, place) = (self.member(), known.unwrap_or(record.placed_disks.len()));
        if known.is_none() {
            let (paths, progress) = (Paths::from_env()?, ProgressSink::default());
            let made =
                launch::make_disk(&paths, (&record, &member), disk.clone(), &progress).await?;
            record.placed_disks.push(made);
        }
        // The record comes first: if this process dies now, no other disk gets these slots or these files.
        record.placed_disks[place].slots = slots;
        record.write(&member)?;
        let plan = further_disk::plan(&record.placed_disks[place], &member.added());
        self.act(MemberAction::AttachDisk { disk: plan.into() }).await
    }

    /// Takes a further disk out of the running VM, and returns when the guest has let it go. The guest does so even if it
    /// uses the disk. The disk keeps its content for [`Vm::attach_disk`]. Does nothing if it is detached already.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the VM has no further disk of this name; [`ErrorKind::NotRunning`];
    /// [`ErrorKind::Conflict`] if the VM is paused; [`ErrorKind::TimedOut`] if the guest does not react.
    pub async fn detach_disk(&self, name: &str) -> Result<()> {
        let (_lock, mut record) = self.record_to_change("detach disks").await?;
        let name = self.placed_disk(name)?.name;
        self.act(MemberAction::DetachDisk { name: name.clone() }).await?;
        let disks = record.placed_disks.iter_mut();
        disks.filter(|placed| placed.name == name).for_each(|placed| placed.slots.clear());
        record.write(&self.member()).map_err(|e| self.mine(e))
    }

    /// Grows the root disk of the running VM to that size, with its partition and its file system. If the future is dropped
    /// early, call this again.
    ///
    /// # Errors
    /// Before any work: [`ErrorKind::InvalidSpec`] if the disk would shrink or be larger than 64 TiB;
    /// [`ErrorKind::Unsupported`] if the disk is durable or the backend lacks [`Capability::Disks`](crate::Capability);
    /// [`ErrorKind::NotRunning`]. [`ErrorKind::CommandFailed`] if the guest cannot grow its file system.
    pub async fn grow_disk_gib(&self, disk_gib: u32) -> Result<()> {
        let (lock, mut record) = self.record_to_change("grow disks").await?;
        let now_gib = record.spec.disk_gib;
        if !(now_gib..=DISK_GIB_MAX).contains(&disk_gib) {
            let message = format!("a disk of {now_gib} GiB cannot grow to {disk_gib} GiB");
            return Err(
                self.mine(Error::refused(message, format!("give {now_gib} to {DISK_GIB_MAX} GiB")))
            );
        }
        if record.spec.durable {
            let error = Error::new(ErrorKind::Unsupported, "a durable disk cannot grow");
            return Err(self.mine(error.hint("create the machine with a larger one")));
        }
        self.act(MemberAction::GrowDisk { bytes: u64::from(disk_gib) << 30 }).await?;
        record.spec.disk_gib = disk_gib;
        record.write(&self.member()).map_err(|e| self.mine(e))?;
        drop(lock);
        self.shell(GROW).sudo().run().await.map(drop)
    }

    /// The record of the running VM, and the lock that keeps others from changing it.
    async fn record_to_change(&self, what: &str) -> Result<(Lock, VmRecord)> {
        self.able(what, |can| can.disks)?;
        match self.state().await? {
            State::Running => {}
            State::Stopped => return Err(Error::not_running(self.name())),
            State::Paused => {
                let error =
                    Error::new(ErrorKind::Conflict, format!("cannot {what} of a paused machine"));
                return Err(self.mine(error.hint("resume it first")));
            }
        }
        let lock = lock::lock(&self.inner.cluster.lock(), || ()).await.map_err(|e| self.mine(e))?;
        Ok((lock, self.current_record()?))
    }

    pub(super) fn placed_disk(&self, name: &str) -> Result<PlacedDisk> {
        let disks = self.current_record()?.placed_disks;
        disks.iter().find(|placed| placed.name.as_str() == name).cloned().ok_or_else(|| {
            let names: Vec<&str> =
                [ROOT].into_iter().chain(disks.iter().map(|disk| disk.name.as_str())).collect();
            let error =
                Error::new(ErrorKind::NotFound, format!("there is no further disk {name:?}"));
            self.mine(error.hint(format!("the machine's disks: {}", names.join(", "))))
        })
    }
}
