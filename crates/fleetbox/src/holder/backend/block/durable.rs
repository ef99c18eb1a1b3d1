//! Owns a durable disk while its VM runs: the write cache, slow flushes, a recording, and a crash state in place of its
//! content. It must not know the VMM.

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
use crate::model::impairment::{DiskImpairment, FlushAim};
use crate::model::plan::BootPlan;

pub(crate) struct DurableDisk {
    overlay: PathBuf,
    /// `None` once the VMM has left.
    content: Mutex<Option<ServedContent>>,
    faults: Mutex<CacheFaults>,
    changed: Condvar,
    /// How the server has ended, once it has.
    outcome: watch::Receiver<Option<io::Result<()>>>,
}

struct ServedContent {
    cache: Cache,
    crash_layer: Option<CrashLayer>,
    /// The sender gets the number of entries, or why the recording has failed.
    recording: Option<(WriteLogger, oneshot::Sender<Result<u64>>)>,
}

#[derive(Default)]
struct CacheFaults {
    flush_delay: Duration,
    /// Chooses the unflushed blocks that the power cut keeps.
    keep_seed: Option<u64>,
    is_off: bool,
    single: SingleFaults,
    flushes: FlushWatch,
}

/// Lets the disk continue when it is dropped.
pub(crate) struct FlushStall(Arc<DurableDisk>);

impl Drop for FlushStall {
    fn drop(&mut self) {
        unpoisoned(&self.0.faults).flushes.trap = None;
        self.0.changed.notify_all();
    }
}

impl DurableDisk {
    /// Serves the root disk or an extra one on a thread, until the returned socket is closed. Unless the VMM disconnects
    /// properly, that is a power cut.
    pub(crate) async fn serve(
        plan: &BootPlan,
        extra: Option<&DiskPlan>,
    ) -> io::Result<(Arc<Self>, UnixStream)> {
        let chain = super::open(plan, extra).await?;
        let size_bytes = chain.length_bytes();
        let (ours, theirs) = UnixStream::pair()?;
        super::enlarge_buffers(&ours).and_then(|()| super::enlarge_buffers(&theirs))?;
        let overlay = extra.map_or(&plan.disk, |disk| &disk.file).clone();
        // The system's temporary directory may be in memory.
        let scratch = tempfile::tempfile_in(overlay.with_file_name(""))?;
        let cache = Cache::new(chain, size_bytes, scratch);
        let content = ServedContent { cache, crash_layer: None, recording: None };
        let (report, outcome) = watch::channel(None);
        let disk = Arc::new(Self {
            overlay,
            content: Mutex::new(Some(content)),
            faults: Mutex::default(),
            changed: Condvar::new(),
            outcome,
        });
        let served = disk.clone();
        std::thread::Builder::new().name("disk".into()).spawn(move || {
            let outcome = served.run(&ours, size_bytes);
            if let Err(e) = &outcome {
                log::warn!("cannot serve {}: {e}", served.overlay.display());
            }
            report.send_replace(Some(outcome));
        })?;
        Ok((disk, theirs))
    }

    fn run(&self, socket: &UnixStream, size_bytes: u64) -> io::Result<()> {
        let end = protocol::serve(socket, &mut &*self, size_bytes);
        let mut cache = unpoisoned(&self.content).take().ok_or_else(stopped_error)?.cache;
        if end? == ClientEnd::Disconnected {
            return cache.flush();
        }
        let seed = unpoisoned(&self.faults).keep_seed;
        cache.lose_power(seed)
    }

    pub(crate) fn delay_flushes(&self, delay: Option<Duration>) {
        unpoisoned(&self.faults).flush_delay = delay.unwrap_or_default();
        self.changed.notify_all();
    }

    /// Takes over the faults that fail a single request, because a recording must show where that happened. Returns the
    /// rest of the impairment.
    pub(crate) fn take_single_faults(&self, impairment: DiskImpairment) -> DiskImpairment {
        unpoisoned(&self.faults).single.set(&impairment);
        DiskImpairment { fail_write: None, fail_flush: None, ..impairment }
    }

    /// Makes the disk stand still just before that flush, and notifies `sprung` then.
    pub(crate) fn stall_at(
        self: &Arc<Self>,
        aim: FlushAim,
        triggered: Arc<Notify>,
    ) -> Result<FlushStall> {
        let trap = &mut unpoisoned(&self.faults).flushes.trap;
        if trap.is_some() {
            return Err(Error::new(
                ErrorKind::Conflict,
                "a power cut is already aimed at this disk",
            )
            .hint("wait for that cut, or cancel it"));
        }
        *trap = Some(FlushTrap::new(aim, triggered));
        Ok(FlushStall(Arc::clone(self)))
    }

    pub(crate) fn take_flush_sizes_kib(&self) -> Vec<u64> {
        std::mem::take(&mut unpoisoned(&self.faults).flushes.sizes_kib)
    }

    pub(crate) fn keep_at_power_cut(&self, seed: u64) {
        unpoisoned(&self.faults).keep_seed = Some(seed);
    }

    /// Tells that the VMM is dead, so that a delayed flush never happens.
    pub(crate) fn switch_off(&self) {
        unpoisoned(&self.faults).is_off = true;
        self.changed.notify_all();
    }

    /// Waits until the overlay is in its final state, after the VMM has ended.
    pub(crate) async fn closed(&self) -> Result<()> {
        let mut outcome = self.outcome.clone();
        let cause = match outcome.wait_for(Option::is_some).await.as_deref() {
            Ok(Some(Ok(()))) => return Ok(()),
            Ok(Some(Err(e))) => io::Error::new(e.kind(), e.to_string()),
            Ok(None) | Err(_) => io::Error::other("the disk server died"),
        };
        Err(Error::io("write the last blocks to", &self.overlay, cause))
    }

    /// Gives the file at `target` all that the guest has written. Requests wait meanwhile.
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

    /// Records until [`END_MARK`], or until the receiver is dropped. If the disk shows a crash state, the recording
    /// begins with that state, so that it still describes changes to the disk below.
    pub(crate) async fn record(
        self: Arc<Self>,
        file: File,
        bytes_max: u64,
    ) -> Result<oneshot::Receiver<Result<u64>>> {
        self.change_content(move |content| {
            if content.recording.as_ref().is_some_and(|(_, end)| !end.is_closed()) {
                return Err(Error::new(ErrorKind::Conflict, "the disk is already being recorded")
                    .hint("stop that recording first"));
            }
            let (end, ended) = oneshot::channel();
            let mut logger = WriteLogger::new(file, bytes_max)?;
            if let Some(layer) = &content.crash_layer {
                layer.copy_state_to(&mut logger)?;
            }
            content.recording = Some((logger, end));
            Ok(ended)
        })
        .await
    }

    /// Does nothing if the recording has failed: its end tells that.
    pub(crate) async fn mark(self: Arc<Self>, text: String) -> Result<()> {
        self.change_content(move |content| {
            let is_last = text == END_MARK;
            content.record_event(&DiskEvent::Mark(text), &[]);
            if let Some((logger, end)) = content.recording.take_if(|_| is_last) {
                drop(end.send(Ok(logger.entries())));
            }
            Ok(())
        })
        .await
    }

    /// Lays a state of the recording at `log` over the disk, and forgets what was written to the state before.
    pub(crate) async fn show(self: Arc<Self>, log: PathBuf, state: CrashState) -> Result<()> {
        let dir = self.overlay.with_file_name("");
        self.change_content(move |content| {
            let layer = match content.crash_layer.take() {
                Some(layer) if layer.path == log => layer,
                _ => CrashLayer::open(log, &dir)?,
            };
            Ok(content.crash_layer.insert(layer).show(&state)?)
        })
        .await
    }

    async fn change_content<T: Send + 'static>(
        self: Arc<Self>,
        work: impl FnOnce(&mut ServedContent) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let done = run_blocking(move || self.with_content(|content| Ok(work(content)))).await;
        done.map_err(|e| {
            Error::new(ErrorKind::NotRunning, "the disk is no longer available").source(e)
        })?
    }

    fn with_content<T>(
        &self,
        work: impl FnOnce(&mut ServedContent) -> io::Result<T>,
    ) -> io::Result<T> {
        work(unpoisoned(&self.content).as_mut().ok_or_else(stopped_error)?)
    }

    /// Carries out a request. It is recorded before it is answered, so no mark can overtake it.
    fn apply(&self, event: &DiskEvent, data: &[u8]) -> io::Result<()> {
        unpoisoned(&self.faults).flushes.count_write(data.len());
        if event.is_barrier() {
            self.admit_flush()?;
        }
        if let Some(note) = self.injected_failure(event) {
            return self.with_content(|content| {
                content.record_event(&note.into(), &[]);
                Err(io::Error::other("the request is made to fail"))
            });
        }
        self.with_content(|content| {
            let (cache, range) = (&mut content.cache, event.range());
            cache.check_bounds(range.end, 0)?;
            match (&mut content.crash_layer, event) {
                (Some(layer), _) => layer.change(range, data),
                (None, DiskEvent::Write(..)) => cache.write(range.start, data),
                (None, DiskEvent::Fua(..)) => cache.write_through(range.start, data),
                (None, DiskEvent::Discard(..)) => cache.discard(range),
                (None, DiskEvent::Flush | DiskEvent::Mark(_)) => cache.flush(),
            }?;
            content.record_event(event, data);
            Ok(())
        })
    }

    /// Holds a flush back while it is stalled or delayed. Fails if the power is cut meanwhile.
    fn admit_flush(&self) -> io::Result<()> {
        let mut faults = unpoisoned(&self.faults);
        faults.flushes.count_flush();
        let is_stalled = |now: &mut CacheFaults| now.flushes.is_stalled() && !now.is_off;
        let faults = recovered(self.changed.wait_while(faults, is_stalled));
        let asked = faults.flush_delay;
        let waits = |now: &mut CacheFaults| now.flush_delay == asked && !now.is_off;
        if recovered(self.changed.wait_timeout_while(faults, asked, waits)).0.is_off {
            return Err(stopped_error());
        }
        Ok(())
    }

    /// A failed write changes nothing, and a failed flush leaves the cache as it is.
    fn injected_failure(&self, event: &DiskEvent) -> Option<RecordingNote> {
        let single = &mut unpoisoned(&self.faults).single;
        if event.is_write() {
            return single
                .write
                .fails_next()
                .then(|| RecordingNote::FailedWrite { offset: event.range().start });
        }
        (*event == DiskEvent::Flush && single.flush.fails_next())
            .then_some(RecordingNote::FailedFlush)
    }
}

impl ServedContent {
    /// The guest does not notice if a recording fails.
    fn record_event(&mut self, event: &DiskEvent, data: &[u8]) {
        if let Some((mut logger, end)) = self.recording.take().filter(|(_, end)| !end.is_closed()) {
            match logger.add(event, data) {
                Ok(()) => self.recording = Some((logger, end)),
                Err(e) => drop(end.send(Err(e))),
            }
        }
    }
}

fn stopped_error() -> io::Error {
    io::Error::other("the VM has stopped")
}

impl BlockDevice for &DurableDisk {
    fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.with_content(|content| {
            content.cache.read(offset, into)?;
            content.crash_layer.as_ref().map_or(Ok(()), |layer| layer.overlay_onto(offset, into))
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
