//! Owns the extra disks of a running QEMU machine: attaching, detaching and impairing them. It must not make or remove
//! their files.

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

/// The disks that the VM has now.
pub(super) struct ExtraDisks {
    pub attached: Vec<DiskPlan>,
    /// The filters of each slot that was ever impaired.
    filters: BTreeMap<u8, DiskFaultFilters>,
    /// The number of the last set of descriptors. The lower ones are for copies.
    last_fdset_id: u32,
}

impl ExtraDisks {
    pub(super) fn new(attached: Vec<DiskPlan>) -> Self {
        Self { attached, filters: BTreeMap::new(), last_fdset_id: 100 }
    }

    pub(super) async fn impair(
        &mut self,
        machine: &QemuVm,
        wanted: &BTreeMap<u8, DiskImpairment>,
    ) -> Result<()> {
        for DiskPlan { placed, .. } in &self.attached {
            let durable = unpoisoned(&machine.durable).get(placed.name.as_str()).cloned();
            if let Some(disk) = &durable {
                disk.delay_flushes(
                    placed.slots.iter().filter_map(|slot| wanted.get(slot)?.flush_delay).max(),
                );
            }
            for slot in &placed.slots {
                let mut impairment = wanted.get(slot).copied().unwrap_or_default();
                if let Some(disk) = &durable {
                    impairment = disk.take_single_faults(impairment);
                }
                if wanted.contains_key(slot) || self.filters.contains_key(slot) {
                    let bus = placed.disk.bus;
                    let new = || {
                        DiskFaultFilters::new(
                            slots::drive_id(bus, *slot),
                            slots::node_name(placed),
                            bus,
                        )
                    };
                    let filters = self.filters.entry(*slot).or_insert_with(new);
                    filters.set(machine, impairment).await?;
                }
            }
        }
        Ok(())
    }

    pub(super) async fn attach(&mut self, machine: &QemuVm, disk: &DiskPlan) -> Result<()> {
        let mut sets = BTreeMap::new();
        let opened = self.add_block_nodes(machine, disk, &mut sets).await;
        for set in sets.into_values() {
            // QEMU keeps the descriptors that it has opened.
            machine.execute("remove-fd", json!({ "fdset-id": set })).await?;
        }
        opened.map_err(|e| {
            Error::new(ErrorKind::Io, format!("cannot open {}", disk.file.display())).source(e)
        })?;
        for device in slots::devices(&disk.placed) {
            if let Err(e) = machine.execute("device_add", device).await {
                self.detach(machine, disk).await?;
                return Err(e);
            }
        }
        self.attached.push(disk.clone());
        Ok(())
    }

    /// Makes the disk's block nodes. A confined VMM cannot open files by their names, so each comes in a set of
    /// descriptors, which is added to `sets`.
    async fn add_block_nodes(
        &mut self,
        machine: &QemuVm,
        disk: &DiskPlan,
        sets: &mut BTreeMap<PathBuf, u32>,
    ) -> io::Result<()> {
        let (qmp, placed) = (&machine.qmp, &disk.placed);
        let server = slots::node_name(placed);
        let mut files: Vec<_> =
            disk.layers.iter().chain(&disk.base).map(|file| (file, OFlags::RDONLY)).collect();
        if placed.disk.durable {
            files.clear();
            let (durable, served) = DurableDisk::serve(&machine.plan, Some(disk)).await?;
            unpoisoned(&machine.durable).insert(placed.name.to_string(), durable);
            qmp.pass("getfd", &json!({ "fdname": server }), served.as_fd()).await?;
        } else {
            files.push((
                &disk.file,
                if placed.disk.read_only { OFlags::RDONLY } else { OFlags::RDWR },
            ));
        }
        for (path, access) in files {
            self.last_fdset_id += 1;
            let file = nofollow::open_file(path, access)?;
            qmp.pass("add-fd", &json!({ "fdset-id": self.last_fdset_id }), file.as_fd()).await?;
            sets.insert(path.clone(), self.last_fdset_id);
        }
        let name = |path: &Path| format!("/dev/fdset/{}", sets[path]);
        let node = slots::node(disk, machine.plan.ephemeral, &server, &name);
        qmp.execute_with("blockdev-add", &node).await
    }

    pub(super) async fn detach(&mut self, machine: &QemuVm, disk: &DiskPlan) -> Result<()> {
        for slot in &disk.placed.slots {
            hot_plug::unplug_device(machine, &slots::controller_id(*slot), "disk").await?;
        }
        self.attached.retain(|other| other != disk);
        unpoisoned(&machine.durable).remove(disk.placed.name.as_str());
        let filters = disk.placed.slots.iter().filter_map(|slot| self.filters.remove(slot));
        let failing: Vec<String> =
            filters.filter_map(DiskFaultFilters::into_blkdebug_node).collect();
        for node in failing.into_iter().chain([slots::node_name(&disk.placed)]) {
            // QEMU frees a SCSI disk a moment after it has reported its controller as gone.
            let (mut backoff, began) = (timeouts::DISK_LOCK_POLL, Instant::now());
            while let Err(e) = machine.execute("blockdev-del", json!({ "node-name": node })).await {
                if began.elapsed() > timeouts::VMM_EXIT {
                    return Err(e);
                }
                backoff.pause().await;
            }
        }
        Ok(())
    }
}
