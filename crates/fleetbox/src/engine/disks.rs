//! Owns changing the disks of a running VM, in its record and in its holder. It must not ask the guest.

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

/// The VM's record, its holder, and the lock that keeps others from changing the record.
async fn lock_for_change(paths: &Paths, vm: &VmId) -> Result<(VmRecord, Client, Lock)> {
    let cluster = paths.cluster(&vm.cluster);
    let lock = lock::lock(&cluster.lock(), || ()).await?;
    let record =
        VmRecord::read(&paths.member(vm))?.ok_or_else(|| Error::not_running(vm.name.as_str()))?;
    Ok((record, Client::new(cluster.socket()), lock))
}

pub(super) async fn attach(sources: Sources<'_>, vm: &VmId, disk: &Disk) -> Result<()> {
    let (mut record, client, _lock) = lock_for_change(sources.paths, vm).await?;
    let others =
        record.placed_disks.iter().map(|placed| &placed.disk).filter(|other| *other != disk);
    disk::check(&others.chain([disk]).cloned().collect::<Vec<_>>())?;
    let known = record.placed_disks.iter().position(|placed| placed.disk == *disk);
    let slots = match known.map(|place| &record.placed_disks[place]) {
        Some(placed) if placed.is_attached() => placed.slots.clone(),
        _ => disk::free_slots(disk, &record.placed_disks, record.spec.all_disk_slots())?,
    };
    let (member, place) = (sources.paths.member(vm), known.unwrap_or(record.placed_disks.len()));
    if known.is_none() {
        let progress = ProgressSink::default();
        let made = make_disk(sources, (&record, &member), disk.clone(), &progress).await?;
        record.placed_disks.push(made);
    }
    // The record comes first: if this process dies now, no other disk gets these slots or these files.
    record.placed_disks[place].slots = slots;
    record.write(&member)?;
    let plan = extra_disk::plan(&record.placed_disks[place], &member.added());
    client.act(&vm.name, MemberAction::AttachDisk { disk: plan.into() }).await
}

pub(super) async fn detach(paths: &Paths, vm: &VmId, name: &Name) -> Result<()> {
    let (mut record, client, _lock) = lock_for_change(paths, vm).await?;
    client.act(&vm.name, MemberAction::DetachDisk { name: name.clone() }).await?;
    let disks = record.placed_disks.iter_mut();
    disks.filter(|placed| placed.name == *name).for_each(|placed| placed.slots.clear());
    record.write(&paths.member(vm))
}

pub(super) async fn grow(paths: &Paths, vm: &VmId, disk_gib: u32) -> Result<()> {
    let (mut record, client, _lock) = lock_for_change(paths, vm).await?;
    let now_gib = record.spec.disk_gib;
    if !(now_gib..=DISK_GIB_MAX).contains(&disk_gib) {
        let message = format!("a {now_gib} GiB disk cannot grow to {disk_gib} GiB");
        return Err(Error::refused(
            message,
            format!("choose a size from {now_gib} to {DISK_GIB_MAX} GiB"),
        ));
    }
    if record.spec.durable {
        let error = Error::new(ErrorKind::Unsupported, "a durable disk cannot grow");
        return Err(error.hint("create the VM with a larger disk"));
    }
    client.act(&vm.name, MemberAction::GrowDisk { bytes: u64::from(disk_gib) << 30 }).await?;
    record.spec.disk_gib = disk_gib;
    record.write(&paths.member(vm))
}
