//! Serves a *durable disk*, one that loses its unflushed writes in a power cut, to any VMM that speaks the network
//! block device protocol (NBD).
//!
//! Killing a VMM that writes the file itself loses almost nothing, because its writes are already in the host's page
//! cache. The server handles qcow2 itself, because below QEMU's qcow2 driver it would see the file's offsets and the
//! flushes of its tables, and could neither record nor tear the guest's writes.
//!
//! A thread runs the NBD server, and handles each request that changes the disk in `DurableDisk::apply`. Meanwhile, the
//! holder (the process that runs a cluster's VMs) can call the other methods to:
//!
//! - inject faults: delay flushes, stall at one flush, or fail a single write or flush;
//! - make a *recording* for a crash test, which is a log of all changes and of the *marks* with which the workload
//!   notes its acknowledged writes;
//! - show a *crash state*, the content that a crash at some point of a recording could have left (see `crash_layer`).

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use tokio::sync::{Notify, oneshot, watch};

use super::cache::Cache;
use super::countdown::SingleFaults;
use super::crash_layer::CrashLayer;
use super::device::BlockDevice;
use super::flush_watch::{FlushTrap, FlushWatch};
use super::protocol::{self, ClientEnd};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::{recovered, unpoisoned};
use crate::disk::write_log::WriteLogger;
use crate::holder::backend::vmm::run_blocking;
use crate::model::crash::{CrashState, DiskEvent, END_MARK, RecordingNote};
use crate::model::disk::DiskPlan;
use crate::model::impairment::{DiskImpairment, FlushSelector};
use crate::model::plan::BootPlan;

pub(crate) struct DurableDisk {
    /// The qcow2 file that receives the flushed writes.
    overlay: PathBuf,
    /// `None` once the VMM's connection has ended.
    content: Mutex<Option<ServedContent>>,
    faults: Mutex<CacheFaults>,
    /// Wakes a delayed or stalled flush when `faults` changes.
    faults_changed: Condvar,
    /// The result of the server thread, once it has ended.
    outcome: watch::Receiver<Option<io::Result<()>>>,
}

struct ServedContent {
    cache: Cache,
    /// The crash state that is being shown, if any. It then receives all writes instead of the cache.
    crash_layer: Option<CrashLayer>,
    recording: Option<ActiveDiskRecording>,
}

struct ActiveDiskRecording {
    logger: WriteLogger,
    /// Receives the number of entries, or the reason why the recording failed. Dropping the receiver cancels it.
    result: oneshot::Sender<Result<u64>>,
}

#[derive(Default)]
struct CacheFaults {
    flush_delay: Duration,
    /// Selects the unflushed blocks that survive the power cut. Without a seed, none do.
    keep_seed: Option<u64>,
    /// Whether the power has been cut.
    is_off: bool,
    single: SingleFaults,
    flushes: FlushWatch,
}

/// The guard from [`DurableDisk::stall_at`]. Dropping it removes the trap, and lets a stalled flush continue.
pub(crate) struct FlushStall(Arc<DurableDisk>);

impl Drop for FlushStall {
    fn drop(&mut self) {
        unpoisoned(&self.0.faults).flushes.trap = None;
        self.0.faults_changed.notify_all();
    }
}

impl DurableDisk {
    /// Starts a server thread for an extra disk, or for the root disk if `extra` is `None`. Also returns the VMM's
    /// socket.
    ///
    /// The thread ends when that socket is closed. Unless the VMM sends a disconnect request first, that is a power
    /// cut.
    pub(crate) async fn serve(
        plan: &BootPlan,
        extra: Option<&DiskPlan>,
    ) -> io::Result<(Arc<Self>, UnixStream)> {
        let chain = super::open(plan, extra).await?;
        let size_bytes = chain.length_bytes();
        let (server_end, vmm_end) = UnixStream::pair()?;
        super::enlarge_buffers(&server_end)?;
        super::enlarge_buffers(&vmm_end)?;

        let overlay = extra.map_or(&plan.disk, |disk| &disk.file).clone();
        // The spill file goes next to the overlay, because the system's temporary directory may be in memory.
        let spill_file = tempfile::tempfile_in(overlay.with_file_name(""))?;
        let cache = Cache::new(chain, size_bytes, spill_file);
        let content = ServedContent { cache, crash_layer: None, recording: None };
        let (outcome_sender, outcome) = watch::channel(None);
        let disk = Arc::new(Self {
            overlay,
            content: Mutex::new(Some(content)),
            faults: Mutex::default(),
            faults_changed: Condvar::new(),
            outcome,
        });

        let served = disk.clone();
        std::thread::Builder::new().name("disk".into()).spawn(move || {
            let outcome = served.run(&server_end, size_bytes);
            if let Err(e) = &outcome {
                log::warn!("cannot serve {}: {e}", served.overlay.display());
            }
            outcome_sender.send_replace(Some(outcome));
        })?;
        Ok((disk, vmm_end))
    }

    /// Serves the VMM until its connection ends, and then either writes the cache out or loses it.
    fn run(&self, socket: &UnixStream, size_bytes: u64) -> io::Result<()> {
        let client_end = protocol::serve(socket, &mut &*self, size_bytes);
        // After a protocol error, the cache is dropped unwritten.
        let mut cache = unpoisoned(&self.content).take().ok_or_else(stopped_error)?.cache;
        // A VMM that exits normally announces its disconnect. A connection that just breaks is a power cut.
        match client_end? {
            ClientEnd::Disconnected => cache.flush(),
            ClientEnd::Lost => {
                let seed = unpoisoned(&self.faults).keep_seed;
                cache.lose_power(seed)
            }
        }
    }

    /// Delays each flush by this long. A new delay releases a flush that is waiting.
    pub(crate) fn delay_flushes(&self, delay: Option<Duration>) {
        unpoisoned(&self.faults).flush_delay = delay.unwrap_or_default();
        self.faults_changed.notify_all();
    }

    /// Takes over the faults that fail a single request, and returns the rest of the *impairment*, the disk's set of
    /// active faults, for the VMM to apply.
    ///
    /// The VMM could inject these too, but a recording must show where the failure happened.
    pub(crate) fn take_single_faults(&self, impairment: DiskImpairment) -> DiskImpairment {
        unpoisoned(&self.faults).single.set(&impairment);
        DiskImpairment { fail_write: None, fail_flush: None, ..impairment }
    }

    /// Makes the disk stall just before the flush that `aim` selects, and notifies `triggered` at that moment.
    pub(crate) fn stall_at(
        self: &Arc<Self>,
        aim: FlushSelector,
        triggered: Arc<Notify>,
    ) -> Result<FlushStall> {
        let mut faults = unpoisoned(&self.faults);
        if faults.flushes.trap.is_some() {
            let error =
                Error::new(ErrorKind::Conflict, "a power cut is already aimed at this disk");
            return Err(error.hint("wait for that cut, or cancel it"));
        }
        faults.flushes.trap = Some(FlushTrap::new(aim, triggered));
        Ok(FlushStall(Arc::clone(self)))
    }

    /// Returns the sizes of the flushes since the last call.
    pub(crate) fn take_flush_sizes_kib(&self) -> Vec<u64> {
        std::mem::take(&mut unpoisoned(&self.faults).flushes.sizes_kib)
    }

    /// Makes the coming power cut a torn one, in which the seed selects about half of the unflushed blocks to survive.
    pub(crate) fn keep_at_power_cut(&self, seed: u64) {
        unpoisoned(&self.faults).keep_seed = Some(seed);
    }

    /// Reports that the VMM has been killed, so that a delayed or stalled flush fails instead of completing.
    pub(crate) fn switch_off(&self) {
        unpoisoned(&self.faults).is_off = true;
        self.faults_changed.notify_all();
    }

    /// Waits until the VMM has ended and the overlay is in its final state.
    pub(crate) async fn closed(&self) -> Result<()> {
        let mut outcome = self.outcome.clone();
        let cause = match outcome.wait_for(Option::is_some).await.as_deref() {
            Ok(Some(Ok(()))) => return Ok(()),
            Ok(Some(Err(e))) => io::Error::new(e.kind(), e.to_string()),
            Ok(None) | Err(_) => io::Error::other("the disk server died"),
        };
        Err(Error::io("write the last blocks to", &self.overlay, cause))
    }

    /// Flushes the cache, and copies the overlay to `target`. The guest's requests wait meanwhile.
    pub(crate) async fn copy_to(self: Arc<Self>, target: PathBuf) -> io::Result<()> {
        run_blocking(move || {
            self.with_content(|content| {
                if content.crash_layer.is_some() {
                    return Err(io::Error::other("its disk is currently presenting a crash state"));
                }
                content.cache.flush()?;
                super::copy_overlay(&self.overlay, &target).map(drop)
            })
        })
        .await
    }

    /// Starts a recording, which lasts until the mark [`END_MARK`] or until the returned receiver is dropped. The
    /// receiver gets the number of entries.
    pub(crate) async fn record(
        self: Arc<Self>,
        file: File,
        bytes_max: u64,
    ) -> Result<oneshot::Receiver<Result<u64>>> {
        self.change_content(move |content| {
            if content.recording.as_ref().is_some_and(|recording| !recording.result.is_closed()) {
                return Err(Error::new(ErrorKind::Conflict, "the disk is already being recorded")
                    .hint("stop that recording first"));
            }

            let mut logger = WriteLogger::new(file, bytes_max)?;
            // A recording describes changes to the real disk. If the guest sees a crash state instead, the recording
            // must begin with the changes that make up that state.
            if let Some(layer) = &content.crash_layer {
                layer.copy_state_to(&mut logger)?;
            }
            let (result, result_receiver) = oneshot::channel();
            content.recording = Some(ActiveDiskRecording { logger, result });
            Ok(result_receiver)
        })
        .await
    }

    /// Adds a mark to the recording. Does nothing if the recording has failed, which its receiver already reports.
    pub(crate) async fn mark(self: Arc<Self>, text: String) -> Result<()> {
        self.change_content(move |content| {
            let is_last = text == END_MARK;
            content.record_event(&DiskEvent::Mark(text), &[]);
            if is_last && let Some(recording) = content.recording.take() {
                let entry_count = recording.logger.entries();
                drop(recording.result.send(Ok(entry_count)));
            }
            Ok(())
        })
        .await
    }

    /// Shows a crash state of the recording at `log`, and forgets what the guest wrote on top of the previous state.
    pub(crate) async fn show(self: Arc<Self>, log: PathBuf, state: CrashState) -> Result<()> {
        let scratch_dir = self.overlay.with_file_name("");
        self.change_content(move |content| {
            // A crash test shows many states of one recording, so it stays open.
            let layer = match content.crash_layer.take() {
                Some(layer) if layer.path == log => layer,
                _ => CrashLayer::open(log, &scratch_dir)?,
            };
            let layer = content.crash_layer.insert(layer);
            Ok(layer.show(&state)?)
        })
        .await
    }

    /// Like [`DurableDisk::with_content`], but for async callers, which must not block on the lock or on I/O.
    async fn change_content<T: Send + 'static>(
        self: Arc<Self>,
        work: impl FnOnce(&mut ServedContent) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        match run_blocking(move || self.with_content(|content| Ok(work(content)))).await {
            Ok(work_result) => work_result,
            Err(e) => {
                Err(Error::new(ErrorKind::NotRunning, "the disk is no longer available").source(e))
            }
        }
    }

    /// Runs `work` with the content locked. Fails if the VMM's connection has ended.
    fn with_content<T>(
        &self,
        work: impl FnOnce(&mut ServedContent) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut content = unpoisoned(&self.content);
        work(content.as_mut().ok_or_else(stopped_error)?)
    }

    /// Handles a write, discard or flush from the VMM.
    fn apply(&self, event: &DiskEvent, data: &[u8]) -> io::Result<()> {
        unpoisoned(&self.faults).flushes.count_write(data.len());
        // A write with the FUA (force unit access) flag must be durable at once, so it is delayed or stalled like a
        // flush. The content is not locked during this wait, so that other threads can still use it.
        if event.is_barrier() {
            self.admit_flush()?;
        }

        // A failed write changes nothing, and a failed flush leaves the cache as it is.
        if let Some(note) = self.injected_failure(event) {
            return self.with_content(|content| {
                content.record_event(&note.into(), &[]);
                Err(io::Error::other("the request is made to fail"))
            });
        }

        self.with_content(|content| {
            let range = event.range();
            // The crash layer does not know the disk's size, so the bounds are checked here for both cases.
            content.cache.check_bounds(range.end, 0)?;
            if let Some(layer) = &mut content.crash_layer {
                // The range of a flush is empty, so a flush changes nothing here.
                layer.change(range, data)?;
            } else {
                // Marks never arrive here, because `mark` records them directly.
                match event {
                    DiskEvent::Write(..) => content.cache.write(range.start, data)?,
                    DiskEvent::Fua(..) => content.cache.write_through(range.start, data)?,
                    DiskEvent::Discard(..) => content.cache.discard(range)?,
                    DiskEvent::Flush | DiskEvent::Mark(_) => content.cache.flush()?,
                }
            }
            // The request is recorded before it is answered. A mark that the workload sends after the reply therefore
            // always comes later in the recording.
            content.record_event(event, data);
            Ok(())
        })
    }

    /// Holds a flush back while it is stalled or delayed. Fails if the power is cut meanwhile.
    fn admit_flush(&self) -> io::Result<()> {
        let mut faults = unpoisoned(&self.faults);
        faults.flushes.count_flush();

        let is_stalled = |faults: &mut CacheFaults| faults.flushes.is_stalled() && !faults.is_off;
        let faults = recovered(self.faults_changed.wait_while(faults, is_stalled));

        // The delay ends early if the fault is changed or healed.
        let delay = faults.flush_delay;
        let is_delayed = |faults: &mut CacheFaults| faults.flush_delay == delay && !faults.is_off;
        let (faults, _) =
            recovered(self.faults_changed.wait_timeout_while(faults, delay, is_delayed));

        if faults.is_off { Err(stopped_error()) } else { Ok(()) }
    }

    /// Counts the request. If it is the one that must fail, returns the note that marks this in a recording.
    fn injected_failure(&self, event: &DiskEvent) -> Option<RecordingNote> {
        let mut faults = unpoisoned(&self.faults);
        if event.is_write() && faults.single.write.fails_next() {
            return Some(RecordingNote::FailedWrite { offset: event.range().start });
        }
        if *event == DiskEvent::Flush && faults.single.flush.fails_next() {
            return Some(RecordingNote::FailedFlush);
        }
        None
    }
}

impl ServedContent {
    /// Appends an event to the recording, if there is one. An error ends the recording, but the guest does not notice.
    fn record_event(&mut self, event: &DiskEvent, data: &[u8]) {
        let Some(mut recording) = self.recording.take() else { return };
        if recording.result.is_closed() {
            // The recording has been cancelled.
            return;
        }
        match recording.logger.add(event, data) {
            Ok(()) => self.recording = Some(recording),
            Err(e) => drop(recording.result.send(Err(e))),
        }
    }
}

fn stopped_error() -> io::Error {
    io::Error::other("the VM has stopped")
}

/// This is implemented for a reference, because the server thread shares the disk with the holder.
impl BlockDevice for &DurableDisk {
    fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.with_content(|content| {
            content.cache.read(offset, into)?;
            if let Some(layer) = &content.crash_layer {
                layer.overlay_onto(offset, into)?;
            }
            Ok(())
        })
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.apply(&DiskEvent::Write(offset, bytes.len() as u32), bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.apply(&DiskEvent::Flush, &[])
    }

    fn write_through(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.apply(&DiskEvent::Fua(offset, bytes.len() as u32), bytes)
    }

    fn supports_discard(&self) -> bool {
        true
    }

    fn discard(&mut self, range: Range<u64>) -> io::Result<()> {
        self.apply(&DiskEvent::Discard(range.start, (range.end - range.start) as u32), &[])
    }
}
