//! Attaches and detaches the extra disks of a running QEMU VM, and *impairs* them, which makes them slow or failing.
//!
//! A disk consists of *block nodes*, which read and write its files, and a controller in each of its hot-plug *slots*.
//! A multipath disk occupies several slots. `args::slots` describes both parts. The disk's files are never created or
//! removed here.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Instant;

use rustix::fs::OFlags;
use serde_json::json;

use super::args::slots;
use super::disk_faults::DiskFaultFilters;
use super::{QemuVm, hot_plug};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::timeouts;
use crate::holder::backend::block::DurableDisk;
use crate::model::disk::DiskPlan;
use crate::model::impairment::DiskImpairment;
use crate::sys::nofollow;

/// The fdset IDs up to this one are left for the disk copies in `migration`.
const RESERVED_FDSET_IDS: u32 = 100;

pub(super) struct ExtraDisks {
    pub attached: Vec<DiskPlan>,
    /// The fault filters of each slot that has been impaired since its disk was attached.
    filters: BTreeMap<u8, DiskFaultFilters>,
    last_fdset_id: u32,
}

impl ExtraDisks {
    pub(super) fn new(attached: Vec<DiskPlan>) -> Self {
        Self { attached, filters: BTreeMap::new(), last_fdset_id: RESERVED_FDSET_IDS }
    }

    /// Applies the impairment of each slot in `impairments`, and heals all other slots.
    pub(super) async fn impair(
        &mut self,
        vm: &QemuVm,
        impairments: &BTreeMap<u8, DiskImpairment>,
    ) -> Result<()> {
        for DiskPlan { placed, .. } in &self.attached {
            // A durable disk, which loses unflushed writes in a power cut, has an NBD server in this process. That
            // server delays flushes, which QEMU's filters cannot do. It also fails single requests, so that its log of
            // writes shows where they failed. It serves all of the disk's slots, so the longest delay applies.
            let durable = unpoisoned(&vm.durable).get(placed.name.as_str()).cloned();
            if let Some(server) = &durable {
                let delays =
                    placed.slots.iter().filter_map(|slot| impairments.get(slot)?.flush_delay);
                server.delay_flushes(delays.max());
            }

            for slot in &placed.slots {
                let mut impairment = impairments.get(slot).copied().unwrap_or_default();
                if let Some(server) = &durable {
                    impairment = server.take_single_faults(impairment);
                }
                // A slot that has never been impaired needs no healing.
                if !impairments.contains_key(slot) && !self.filters.contains_key(slot) {
                    continue;
                }
                let filters = self.filters.entry(*slot).or_insert_with(|| {
                    let bus = placed.disk.bus;
                    let device = slots::drive_id(bus, *slot);
                    DiskFaultFilters::new(device, slots::node_name(placed), bus)
                });
                filters.set(vm, impairment).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn attach(&mut self, vm: &QemuVm, disk: &DiskPlan) -> Result<()> {
        let mut fdsets = BTreeMap::new();
        let added = self.add_block_nodes(vm, disk, &mut fdsets).await;
        // The fdsets are removed after a failure too. After a success, QEMU keeps the descriptors that it has opened.
        for fdset_id in fdsets.into_values() {
            vm.execute("remove-fd", json!({ "fdset-id": fdset_id })).await?;
        }
        added.map_err(|e| {
            Error::new(ErrorKind::Io, format!("cannot open {}", disk.file.display())).source(e)
        })?;

        for device in slots::devices(&disk.placed) {
            if let Err(e) = vm.execute("device_add", device).await {
                // Remove the nodes and any devices that were already added, so that the slots can be used again.
                self.detach(vm, disk).await?;
                return Err(e);
            }
        }
        self.attached.push(disk.clone());
        Ok(())
    }

    /// Creates the disk's block nodes.
    ///
    /// The sandbox only contains the files that the VM started with, so QEMU cannot open this disk's files by name.
    /// Each is passed as a descriptor in an *fdset*, which QEMU opens as `/dev/fdset/ID`. The IDs are recorded in
    /// `fdsets`.
    async fn add_block_nodes(
        &mut self,
        vm: &QemuVm,
        disk: &DiskPlan,
        fdsets: &mut BTreeMap<PathBuf, u32>,
    ) -> io::Result<()> {
        let placed = &disk.placed;
        let nbd_fd_name = slots::node_name(placed);

        let mut files = Vec::new();
        if placed.disk.durable {
            // This process opens the files itself, and QEMU only gets an NBD connection.
            let (durable, socket) = DurableDisk::serve(&vm.plan, Some(disk)).await?;
            unpoisoned(&vm.durable).insert(placed.name.to_string(), durable);
            vm.qmp.pass("getfd", &json!({ "fdname": nbd_fd_name }), socket.as_fd()).await?;
        } else {
            for backing_file in disk.layers.iter().chain(&disk.base) {
                files.push((backing_file, OFlags::RDONLY));
            }
            let access = if placed.disk.read_only { OFlags::RDONLY } else { OFlags::RDWR };
            files.push((&disk.file, access));
        }

        for (path, access) in files {
            self.last_fdset_id += 1;
            let file = nofollow::open_file(path, access)?;
            vm.qmp.pass("add-fd", &json!({ "fdset-id": self.last_fdset_id }), file.as_fd()).await?;
            fdsets.insert(path.clone(), self.last_fdset_id);
        }

        let fdset_path = |path: &Path| format!("/dev/fdset/{}", fdsets[path]);
        let node = slots::node(disk, vm.plan.ephemeral, &nbd_fd_name, &fdset_path);
        vm.qmp.execute_with("blockdev-add", &node).await
    }

    pub(super) async fn detach(&mut self, vm: &QemuVm, disk: &DiskPlan) -> Result<()> {
        for slot in &disk.placed.slots {
            hot_plug::unplug_device(vm, &slots::controller_id(*slot), "disk").await?;
        }
        self.attached.retain(|other| other != disk);
        unpoisoned(&vm.durable).remove(disk.placed.name.as_str());

        // Any node that injects errors sits on top of the disk's own node, so it is deleted first.
        let mut nodes = Vec::new();
        for slot in &disk.placed.slots {
            if let Some(filters) = self.filters.remove(slot) {
                nodes.extend(filters.into_blkdebug_node());
            }
        }
        nodes.push(slots::node_name(&disk.placed));
        for node in nodes {
            delete_node_when_unused(vm, &node).await?;
        }
        Ok(())
    }
}

/// Deletes a block node, with retries: QEMU only frees a SCSI disk a moment after it has reported the controller as
/// gone.
async fn delete_node_when_unused(vm: &QemuVm, node: &str) -> Result<()> {
    let began = Instant::now();
    let mut backoff = timeouts::DISK_LOCK_POLL;
    while let Err(e) = vm.execute("blockdev-del", json!({ "node-name": node })).await {
        if began.elapsed() > timeouts::VMM_EXIT {
            return Err(e);
        }
        backoff.pause().await;
    }
    Ok(())
}
