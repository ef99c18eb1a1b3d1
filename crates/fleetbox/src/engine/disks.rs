//! Attaches, detaches and grows the disks of a running VM.
//!
//! Each change is made in two places: in the VMM, through the holder process that runs it, and in the VM's record.
//! Nothing here talks to the guest. A VM has a fixed number of *slots* for extra disks, and an attached disk occupies
//! one for each of its controllers.

use super::launch::additions::make_disk;
use super::launch::sources::Sources;
use super::prepare::extra_disk;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;
use crate::control::client::Client;
use crate::control::message::MemberAction;
use crate::model::disk::{self, Disk};
use crate::model::record::{VmId, VmRecord};
use crate::model::spec::{DISK_GIB_MAX, Name};
use crate::store::lock::{self, Lock};
use crate::store::paths::Paths;

/// Takes the cluster lock, so that no other process changes the VM's record. Returns the record, a client for the
/// holder, and the lock.
async fn lock_for_change(paths: &Paths, vm: &VmId) -> Result<(VmRecord, Client, Lock)> {
    let cluster = paths.cluster(&vm.cluster);
    let lock = lock::lock(&cluster.lock(), || ()).await?;
    let record =
        VmRecord::read(&paths.member(vm))?.ok_or_else(|| Error::not_running(vm.name.as_str()))?;
    Ok((record, Client::new(cluster.socket()), lock))
}

/// Attaches an extra disk. A disk that the VM has had before is attached with its existing files.
pub(super) async fn attach(sources: Sources<'_>, vm: &VmId, disk: &Disk) -> Result<()> {
    let (mut record, client, _lock) = lock_for_change(sources.paths, vm).await?;

    // Validate the disk together with the VM's other disks. If the VM has had it before, it counts only once.
    let mut all_disks = Vec::new();
    for placed in &record.placed_disks {
        if placed.disk != *disk {
            all_disks.push(placed.disk.clone());
        }
    }
    all_disks.push(disk.clone());
    disk::check(&all_disks)?;

    // A disk that is recorded as attached keeps its slots, and the holder ignores a disk that it already has. So
    // repeating the call is harmless, and completes an attempt that failed after writing the record.
    let known_index = record.placed_disks.iter().position(|placed| placed.disk == *disk);
    let slots = match known_index.map(|index| &record.placed_disks[index]) {
        Some(placed) if placed.is_attached() => placed.slots.clone(),
        _ => disk::free_slots(disk, &record.placed_disks, record.spec.all_disk_slots())?,
    };

    let member = sources.paths.member(vm);
    let index = known_index.unwrap_or(record.placed_disks.len());
    if known_index.is_none() {
        let progress = ProgressSink::default();
        let new_disk = make_disk(sources, (&record, &member), disk.clone(), &progress).await?;
        record.placed_disks.push(new_disk);
    }

    // Write the record before telling the holder. If this process dies in between, no other disk can be given these
    // slots or files.
    record.placed_disks[index].slots = slots;
    record.write(&member)?;
    let plan = extra_disk::plan(&record.placed_disks[index], &member.added());
    client.act(&vm.name, MemberAction::AttachDisk { disk: plan.into() }).await
}

/// Detaches an extra disk and frees its slots. The disk stays in the record, so it can be attached again.
pub(super) async fn detach(paths: &Paths, vm: &VmId, name: &Name) -> Result<()> {
    let (mut record, client, _lock) = lock_for_change(paths, vm).await?;
    // The order is the reverse of `attach`: the slots must not look free while the disk is still in them.
    client.act(&vm.name, MemberAction::DetachDisk { name: name.clone() }).await?;
    for placed in &mut record.placed_disks {
        if placed.name == *name {
            placed.slots.clear();
        }
    }
    record.write(&paths.member(vm))
}

/// Grows the VM's root disk.
pub(super) async fn grow(paths: &Paths, vm: &VmId, disk_gib: u32) -> Result<()> {
    let (mut record, client, _lock) = lock_for_change(paths, vm).await?;
    let current_gib = record.spec.disk_gib;
    if !(current_gib..=DISK_GIB_MAX).contains(&disk_gib) {
        let message = format!("a {current_gib} GiB disk cannot grow to {disk_gib} GiB");
        return Err(Error::refused(
            message,
            format!("choose a size from {current_gib} to {DISK_GIB_MAX} GiB"),
        ));
    }
    // A durable disk, which loses unflushed writes in a power cut, is served over NBD. That protocol cannot resize.
    if record.spec.durable {
        let error = Error::new(ErrorKind::Unsupported, "a durable disk cannot grow");
        return Err(error.hint("create the VM with a larger disk"));
    }

    client.act(&vm.name, MemberAction::GrowDisk { bytes: u64::from(disk_gib) << 30 }).await?;
    record.spec.disk_gib = disk_gib;
    record.write(&paths.member(vm))
}
