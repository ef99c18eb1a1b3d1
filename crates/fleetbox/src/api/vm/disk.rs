//! Injects disk faults into a [`Vm`]: a slow or failing disk ([`VmDisk`]), and a full file system ([`Vm::fill_disk`]).
//!
//! An *impairment* is a set of limits and errors for one disk. This file validates it and sends it to the holder (the
//! process that runs the VM), whose backend applies it. Filling a disk needs no backend: a script in the guest
//! allocates a large file. A *durable* disk is one that loses its unflushed writes in a power cut.
//!
//! The disk is filled from inside because programs must see "no space left". A full host disk would only give the guest
//! an I/O error.

use std::path::Path;
use std::time::Duration;

use super::Vm;
use super::recording::Recording;
use crate::api::fault::FaultGuard;
use crate::base::error::{Error, ErrorKind, Result};
use crate::engine::now;
use crate::guest;
use crate::model::disk::{ROOT, not_durable_error};
use crate::model::fault::{FaultFilter, FaultKind};
use crate::model::impairment::{DiskImpairment, NTH_REQUEST_MAX};

/// The guest file with which [`Vm::fill_disk`] takes up the space.
const FILL_FILE: &str = "/.fleetbox-fill";
/// How much is written, rather than preallocated, to fill a disk completely. A file system refuses to preallocate its
/// last blocks.
const FILL_WRITTEN_MIB: u32 = 32;
/// No disk serves more requests, and QEMU's own limit is not much higher.
const IOPS_MAX: u64 = 10_000_000;
const KIB_PER_S_MAX: u64 = 1 << 30;
/// QEMU flushes the disks when it pauses a guest. With a longer delay, it would not respond to that request in time.
const FLUSH_DELAY_MAX: Duration = Duration::from_secs(10);

/// A handle for injecting faults into one of a VM's disks, returned by [`Vm::disk`]. Configure how the disk should slow
/// down or fail, then call [`VmDisk::apply`].
///
/// Keep the guest's page cache in mind: cached data is not read from disk again, and writes only reach the disk later
/// or on `sync`. A file system that hits I/O errors may stop working until the next boot. On Debian, ext4 becomes
/// read-only.
///
/// ```no_run
/// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
/// let slow = vm.disk("root").iops(20).kib_per_s(1024).apply().await?;
/// vm.ssh("sync").await?; // now slow
/// slow.heal().await?;
///
/// let failing = vm.disk("root").write_errors().apply().await?;
/// vm.ssh("echo lost > file && sync file").await.unwrap_err();
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
#[must_use = "nothing happens until it is applied"]
pub struct VmDisk {
    vm: Vm,
    name: String,
    /// The controller of a multipath disk to impair, or `None` for all.
    controller: Option<usize>,
    impairment: DiskImpairment,
}

impl VmDisk {
    /// Returns the disk's device path in the guest, which is stable across boots: a link in `/dev/disk/by-id`, or
    /// `/dev/vda` for the root disk.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the VM has no disk with this name.
    pub fn path(&self) -> Result<String> {
        if self.name == ROOT {
            return Ok("/dev/vda".to_owned());
        }
        // `now` blocks on the future, because this method is not async.
        let placed = now(self.vm.placed_disk(&self.name))?;
        Ok(placed.disk.guest_path())
    }

    /// Impairs only one controller of a [multipath](crate::Disk::multipath) disk: 0 or 1. Default: both.
    pub fn controller(mut self, number: usize) -> Self {
        self.controller = Some(number);
        self
    }

    /// Limits the disk to this many requests per second, except for short bursts. Default: no limit.
    pub fn iops(mut self, iops: u64) -> Self {
        self.impairment.iops = Some(iops);
        self
    }

    /// Limits reads and writes together to this many KiB per second, except for short bursts. Default: no limit.
    pub fn kib_per_s(mut self, kib_per_s: u64) -> Self {
        self.impairment.kib_per_s = Some(kib_per_s);
        self
    }

    /// Makes every read fail with an I/O error. Default: no read fails.
    pub fn read_errors(mut self) -> Self {
        self.impairment.read_errors = true;
        self
    }

    /// Makes every read that includes this 512-byte sector fail, even after it has been written again.
    pub(super) fn bad_sector(mut self, sector: u64) -> Self {
        self.impairment.bad_sector = Some(sector);
        self
    }

    /// Makes every write fail with an I/O error. Default: no write fails.
    pub fn write_errors(mut self) -> Self {
        self.impairment.write_errors = true;
        self
    }

    /// Makes one write fail with an I/O error: the `nth` that the disk receives from now on, from 1 to 10,000. The
    /// write changes nothing on the disk.
    ///
    /// Requests are counted as the guest's kernel sends them, including those of the file system's journal. The count
    /// restarts if the VM is powered on again. This cannot be combined with other errors on the same disk, and does not
    /// work on a multipath disk.
    pub fn fail_write(mut self, nth: u64) -> Self {
        self.impairment.fail_write = Some(nth);
        self
    }

    /// Like [`VmDisk::fail_write`], but for a flush. The unflushed writes stay in the disk's cache. A flush that
    /// follows no write is not counted. This requires QEMU.
    pub fn fail_flush(mut self, nth: u64) -> Self {
        self.impairment.fail_flush = Some(nth);
        self
    }

    /// Delays each flush of a durable disk, by at most 10 s. Default: no delay. Other requests queue behind the flush,
    /// and a power cut during the delay loses the data being flushed.
    pub fn flush_delay(mut self, delay: Duration) -> Self {
        self.impairment.flush_delay = Some(delay);
        self
    }

    /// Records every write, flush, FUA and discard on a durable disk to a file. `limit_mib` caps the file size and must
    /// be between 1 and 1024.
    ///
    /// # Errors
    /// - [`ErrorKind::Unsupported`] if the disk is not durable (checked up front).
    /// - [`ErrorKind::InvalidSpec`] if the limit is out of range (checked up front).
    /// - [`ErrorKind::Conflict`] if the disk is already being recorded.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// let recording = vm.disk("root").record("writes.log", 64).await?;
    /// vm.ssh("echo 1 > file && sync file").await?;
    /// recording.mark("saved").await?;
    /// recording.stop().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn record(&self, path: impl AsRef<Path>, limit_mib: u32) -> Result<Recording> {
        // This fails unless the disk is durable.
        self.vm.durable_disks(Some(&self.name)).await?;
        Recording::begin(&self.vm, &self.name, path.as_ref(), limit_mib).await
    }

    /// Impairs the disk until the returned guard is healed or dropped. If several impairments are active, the lowest
    /// limit applies, and reads or writes fail if any impairment makes them fail.
    ///
    /// # Errors
    /// These are checked up front:
    /// - [`ErrorKind::InvalidSpec`] if no impairment was set or a limit is out of range.
    /// - [`ErrorKind::Unsupported`] if the backend lacks
    ///   [`Capabilities::disk_faults`](crate::Capabilities).
    /// - [`ErrorKind::NotFound`] if the VM has no disk with this name.
    /// - [`ErrorKind::NotRunning`] if the VM is not running.
    pub async fn apply(self) -> Result<FaultGuard> {
        self.validate().await?;

        let Self { vm, name, controller, impairment } = self;
        // In the holder's protocol, the root disk has no name.
        let name = if name == ROOT { None } else { Some(name) };
        let fault =
            FaultKind::Disk { vm: vm.name().to_owned(), disk: impairment, name, controller };
        // `None`: a disk fault is not tied to one of the cluster's networks.
        let guard = FaultGuard::cause(vm.inner.client.clone(), fault.clone(), None)
            .await
            .map_err(|e| vm.label_error(e))?;

        // The holder may be from an earlier release, which silently ignores the fields that it does not know. The test
        // would then run without its fault. So read the active faults back, and look for exactly this one. If it is
        // missing, dropping `guard` heals whatever that holder did apply.
        let uses_newer_fields = impairment.fails_once() || impairment.bad_sector.is_some();
        if uses_newer_fields {
            let active_faults = vm.inner.client.faults().await?;
            if !active_faults.iter().any(|active| active.what == fault) {
                let message = "an earlier release of fleetbox runs this VM";
                let error = Error::new(ErrorKind::ProtocolMismatch, message)
                    .hint("stop the VMs of its cluster, and start them again");
                return Err(vm.label_error(error));
            }
        }
        Ok(guard)
    }

    /// Checks that the impairment is valid, and that this disk and the VM's backend support it.
    async fn validate(&self) -> Result<()> {
        let Self { vm, name, controller, impairment } = self;
        check(impairment).map_err(|e| vm.label_error(e))?;
        vm.require_capability("impair a disk", |can| can.disk_faults)?;

        if impairment.flush_delay.is_some() {
            // Only a durable disk can delay its flushes. This call fails for any other.
            vm.durable_disks(Some(name.as_str())).await?;
            if controller.is_some() {
                return Err(vm.label_error(Error::refused(
                    "both controllers share the disk's cache",
                    "delay flushes without selecting a controller",
                )));
            }
        }

        let controller_count =
            if name.as_str() == ROOT { 1 } else { vm.placed_disk(name).await?.disk.controllers() };
        if let Some(number) = *controller
            && number >= controller_count
        {
            let message = format!("the disk has no controller {number}");
            let hint = "a multipath disk has controllers 0 and 1";
            return Err(vm.label_error(Error::refused(message, hint)));
        }
        // Each controller of a multipath disk is impaired separately, so there is no single count in which one request
        // is the nth.
        if impairment.fails_once() && controller_count > 1 {
            let message = "the requests of a multipath disk cannot be counted";
            return Err(vm.label_error(Error::refused(message, "use a disk with one controller")));
        }

        if impairment.fail_flush.is_some() {
            // This excludes the `vz` backend, because Apple's framework sends no flushes to the disk.
            vm.require_capability("fail a flush", |can| can.disk_loss)?;
        }
        Ok(())
    }
}

impl Vm {
    /// Returns a handle to a disk. `name` is `root` or the name of an [extra disk](crate::Disk).
    pub fn disk(&self, name: &str) -> VmDisk {
        VmDisk {
            vm: self.clone(),
            name: name.to_owned(),
            controller: None,
            impairment: DiskImpairment::default(),
        }
    }

    /// Returns the names of the VM's attached durable disks. Fails if there are none, or if `required` is not among
    /// them.
    pub(crate) async fn durable_disks(&self, required: Option<&str>) -> Result<Vec<String>> {
        self.require_capability("lose unflushed writes", |can| can.disk_loss)?;
        let record = self.current_record().await?;

        let mut names = Vec::new();
        for placed in record.attached_disks() {
            if placed.disk.durable {
                names.push(placed.name.to_string());
            }
        }
        if record.spec.durable {
            names.push(ROOT.to_owned());
        }

        let is_satisfied = match required {
            Some(required) => names.iter().any(|name| name == required),
            None => !names.is_empty(),
        };
        if !is_satisfied {
            return Err(self.label_error(not_durable_error(required.unwrap_or(ROOT))));
        }
        Ok(names)
    }

    /// Heals all faults injected through [`Vm::disk`] by any process, including [kept](FaultGuard::keep) faults, and
    /// frees the space used by [`Vm::fill_disk`]. Does nothing if there are no faults.
    ///
    /// # Errors
    /// - [`ErrorKind::NotRunning`] if the VM is not running.
    /// - [`ErrorKind::CommandFailed`] if the guest cannot remove the file that fills
    ///   the disk, for example because its file system became read-only.
    pub async fn heal_disk(&self) -> Result<()> {
        let vm = self.inner.record.name.clone();
        let healed = self.inner.client.heal(FaultFilter::Disk { vm }).await;
        healed.map_err(|e| self.label_error(e))?;

        // On such a backend, `fill_disk` cannot have left a file.
        if !self.has_capability(|can| can.disk_fill) {
            return Ok(());
        }
        self.command("rm").args(["-f", FILL_FILE]).sudo().prefer_agent().run().await.map(drop)
    }

    /// Fills the guest's root file system until only `left_mib` MiB are available to unprivileged users, so that larger
    /// writes fail with "no space left".
    ///
    /// With 0, even root has no space left, and very little works in the guest. Each call replaces the effect of the
    /// previous one. The disk stays full, even across reboots, until you call [`Vm::heal_disk`].
    ///
    /// The space is held by the root-owned file `/.fleetbox-fill`. Almost all of it is preallocated rather than
    /// written.
    ///
    /// If the future is dropped early, the disk may be partly filled.
    ///
    /// # Errors
    /// - [`ErrorKind::Unsupported`] if the backend lacks
    ///   [`Capabilities::disk_fill`](crate::Capabilities) (checked up front).
    /// - [`ErrorKind::NotRunning`] if the VM is not running.
    /// - [`ErrorKind::CommandFailed`] if the guest cannot fill the disk.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// vm.fill_disk(0).await?;
    /// let error = vm.ssh("head -c 1M /dev/zero > more").await.unwrap_err();
    /// assert!(error.report().contains("No space left"));
    /// vm.heal_disk().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn fill_disk(&self, left_mib: u32) -> Result<()> {
        self.require_capability("fill a disk", |can| can.disk_fill)?;
        let mut fill = self.script(guest::faults::FILL_DISK);
        fill.args([FILL_FILE, &left_mib.to_string(), &FILL_WRITTEN_MIB.to_string()]);
        fill.sudo().prefer_agent().run().await.map(drop)
    }
}

/// Rejects an impairment that is invalid on any disk. Fault plans and crash tests also call this, before they have a
/// VM.
pub(crate) fn check(impairment: &DiskImpairment) -> Result<()> {
    if let Some(delay) = impairment.flush_delay
        && (delay.is_zero() || delay > FLUSH_DELAY_MAX)
    {
        let message = format!("a flush cannot be delayed by {}", humantime::format_duration(delay));
        return Err(Error::refused(message, "use a nonzero delay of at most 10s"));
    }
    if *impairment == DiskImpairment::default() {
        return Err(Error::refused(
            "no disk impairment is set",
            "limit IOPS or throughput, or make reads or writes fail",
        ));
    }
    check_single_failure(impairment)?;
    check_rate_limit(impairment.iops, IOPS_MAX, "requests")?;
    check_rate_limit(impairment.kib_per_s, KIB_PER_S_MAX, "KiB")
}

/// Checks the options that make only the nth write or flush fail.
fn check_single_failure(impairment: &DiskImpairment) -> Result<()> {
    let Some(nth) = impairment.fail_write.or(impairment.fail_flush) else { return Ok(()) };
    let has_both = impairment.fail_write.is_some() && impairment.fail_flush.is_some();
    if has_both || impairment.read_errors || impairment.write_errors {
        let message = "a single failing request cannot be combined with other errors";
        return Err(Error::refused(message, "choose one kind of error"));
    }
    if !(1..=NTH_REQUEST_MAX).contains(&nth) {
        return Err(Error::refused(
            format!("request {nth} cannot be made to fail"),
            format!("use 1 to {NTH_REQUEST_MAX}"),
        ));
    }
    Ok(())
}

fn check_rate_limit(limit: Option<u64>, max: u64, unit: &str) -> Result<()> {
    if let Some(limit) = limit
        && !(1..=max).contains(&limit)
    {
        return Err(Error::refused(
            format!("a disk cannot have a limit of {limit} {unit} per second"),
            format!("use 1 to {max}; to stop the disk, make reads and writes fail"),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::error::ErrorKind;

    #[test]
    fn what_no_disk_can_be_is_refused() {
        let good = DiskImpairment { iops: Some(1), ..DiskImpairment::default() };
        assert!(check(&good).is_ok());
        for bad in [
            DiskImpairment::default(),
            DiskImpairment { iops: Some(0), ..good },
            DiskImpairment { kib_per_s: Some(u64::MAX), ..good },
        ] {
            let error = check(&bad).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidSpec, "{bad:?}");
            assert!(error.hint_text().is_some());
        }
    }

    #[test]
    fn it_is_the_same_after_the_wire_and_said_as_it_is_typed() {
        let all = DiskImpairment {
            iops: Some(20),
            kib_per_s: Some(512),
            read_errors: true,
            write_errors: true,
            ..DiskImpairment::default()
        };
        let wire = serde_json::to_string(&all).unwrap();
        assert_eq!(serde_json::from_str::<DiskImpairment>(&wire).unwrap(), all);
        assert_eq!(all.to_string(), "--iops 20 --kib-per-s 512 --read-errors --write-errors");
    }
}
