//! Drives QEMU's migration and backup commands over QMP, and waits for their results (QEMU's `docs/devel/migration`).
//!
//! A snapshot keeps the guest's memory in a plain file, which restored VMs map and share instead of reading it all. A
//! running VM's memory is not in such a file, so the VM is migrated to a second QEMU whose memory is that file. `save`
//! combines these operations into a snapshot:
//!
//! - `Migration` copies a running VM from one QEMU, the *source*, to another, the *receiver*.
//! - `save_device` and `restore` migrate to and from a file. They only transfer the *device state*, which is everything
//!   except the guest's main memory.
//! - `begin_disk_copy` and `finish_disk_copy` make a point-in-time copy of a disk.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use rustix::fs::OFlags;
use serde_json::{Value, json};
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;

use super::qmp::{Qmp, QmpEvent};
use super::relay;
use crate::base::erased::task;
use crate::holder::backend::vmm::{run_blocking, with_timeout};
use crate::model::machine::Accel;
use crate::sys::nofollow;

/// How long the memory is copied while the guest runs. After that, the guest is paused.
const LIVE_COPY_TIMEOUT: Duration = Duration::from_secs(20);
/// QEMU pauses the guest and finishes once it estimates that the remaining memory can be sent within this time.
const DOWNTIME_LIMIT: Duration = Duration::from_millis(100);
/// How long copying a paused guest's memory may take. This is enough for a few gigabytes on a slow host.
const PAUSED_COPY_TIMEOUT: Duration = Duration::from_mins(3);
/// How long saving or loading the device state may take. It needs about 10 ms, and the rest is for a busy host.
const DEVICE_STATE_TIMEOUT: Duration = Duration::from_secs(30);
/// The name under which QEMU knows the descriptor of a migration stream.
const FD_NAME: &str = "state";
/// The migration capability that omits memory which is mapped from a shared file.
const IGNORE_SHARED_MEMORY: &str = "x-ignore-shared";
/// The limit on the size of a device state, which is far more than devices and firmware need.
const DEVICE_BYTES_MAX: u64 = 1 << 30;
/// A bandwidth that is unlimited in practice.
const BYTES_PER_S_MAX: u64 = 1 << 40;
/// A bandwidth of almost nothing. It cannot be zero: QEMU divides the limit by ten, and treats zero as no limit.
const BYTES_PER_S_MIN: u64 = 100;
/// The ID of both the backup job and the target block node of a disk copy. So only one copy can run at a time.
const COPY_ID: &str = "copy";
/// The ID of the descriptor set through which QEMU opens the target file of a disk copy.
const COPY_FDSET_ID: u32 = 1;

/// How eagerly a migration proceeds. `Early` and `Held` let `early_copy` transfer most of the memory before the guest
/// is ready to be saved. QEMU has no way to keep a migration open, so these two paces only delay its end.
#[derive(Debug, Clone, Copy)]
pub(super) enum Pace {
    /// Copy at full speed, and finish as soon as the guest's pause would be short.
    Finish,
    /// Copy at full speed, but finish only if next to nothing is left.
    Early,
    /// Copy one page at a time, to keep the migration from finishing.
    Held,
}

/// The two ends of a migration.
#[derive(Clone, Copy)]
pub(super) struct MigrationEnds<'a> {
    pub source: &'a Qmp,
    pub accel: Accel,
    /// A QEMU that is waiting for an incoming migration.
    pub receiver: &'a Qmp,
    /// The receiver's memory file, if the [`relay`] should write it. The relay takes the guest's pages out of the
    /// stream and writes them to that file, which is faster than letting the receiver do so.
    pub memory: Option<&'a Arc<File>>,
}

/// A live migration in progress.
pub(super) struct Migration<'a> {
    source: &'a Qmp,
    source_events: broadcast::Receiver<QmpEvent>,
    receiver: &'a Qmp,
    receiver_events: broadcast::Receiver<QmpEvent>,
    /// The result of the relay, which runs on a thread whether or not this future is polled.
    relay_result: BoxFuture<'static, io::Result<()>>,
}

impl<'a> Migration<'a> {
    /// Connects the two QEMUs, and starts the migration.
    pub(super) async fn begin(ends: MigrationEnds<'a>, pace: Pace) -> io::Result<Self> {
        let MigrationEnds { source, accel, receiver, memory } = ends;
        let receiver_events = enable_events(receiver).await?;

        // The source will write to this socket. This process's own copy of it is closed when this function returns, so
        // that each side notices if the other exits.
        let mut stream = socket(receiver, "migrate-incoming").await?;
        let mut relay_result: BoxFuture<'_, _> = Box::pin(async { Ok(()) });
        if let Some(memory) = memory.cloned() {
            // Put the relay in between: it takes over the socket to the receiver, and the source gets a new one.
            let (to_relay, from_source) = UnixStream::pair()?;
            let to_receiver = std::mem::replace(&mut stream, to_relay);
            let relaying =
                task::spawn_blocking(move || relay::relay(from_source, to_receiver, &memory));
            relay_result = Box::pin(async { relaying.await.map_err(io::Error::other)? });
        }

        let source_events = enable_events(source).await?;
        // If the source was itself restored from a snapshot, this capability is still set from that restore. It is
        // turned off here, because the receiver starts with an empty memory file and needs every page.
        set_capability(source, IGNORE_SHARED_MEMORY, false).await?;
        let mut migration = Self { source, source_events, receiver, receiver_events, relay_result };
        migration.set_pace(pace).await?;
        // Under HVF, macOS's hypervisor, QEMU cannot track which pages a running guest writes. QEMU 11.0.0 and older
        // crash, and later versions miss parts of pages (`hvf_handle_exception`). So the guest is paused first.
        if accel == Accel::Hvf {
            source.execute("stop").await?;
        }
        transfer(source, "migrate", stream.as_fd()).await?;
        Ok(migration)
    }

    pub(super) async fn set_pace(&mut self, pace: Pace) -> io::Result<()> {
        let downtime_ms = match pace {
            Pace::Finish => DOWNTIME_LIMIT.as_millis() as u64,
            Pace::Early | Pace::Held => 1,
        };
        let bytes_per_s = match pace {
            Pace::Finish | Pace::Early => BYTES_PER_S_MAX,
            Pace::Held => BYTES_PER_S_MIN,
        };
        let parameters = json!({ "max-bandwidth": bytes_per_s, "downtime-limit": downtime_ms });
        self.source.execute_with("migrate-set-parameters", &parameters).await
    }

    /// Waits until the receiver has the complete VM. The source is then paused. Returns when it paused, or `None` if it
    /// was already paused before the migration.
    pub(super) async fn finish(self) -> io::Result<Option<Instant>> {
        let Self { source, mut source_events, receiver, mut receiver_events, relay_result } = self;
        let mut paused_at = None;
        let migrate = async {
            let live_copy = wait_for_completion(source, &mut source_events, &mut paused_at);
            if let Ok(result) = tokio::time::timeout(LIVE_COPY_TIMEOUT, live_copy).await {
                result?;
            } else {
                // The guest changes its memory faster than it can be copied, so the migration only ends if it pauses.
                source.execute("stop").await?;
                let paused_copy = wait_for_completion(source, &mut source_events, &mut paused_at);
                with_timeout(PAUSED_COPY_TIMEOUT, paused_copy).await?;
            }
            // The source has only sent everything. The receiver may still be loading it, and can still fail.
            with_timeout(
                PAUSED_COPY_TIMEOUT,
                wait_for_completion(receiver, &mut receiver_events, &mut None),
            )
            .await
        };

        // The receiver cannot complete before the relay has written every page, so there is no need to wait for the
        // relay's success. Only its own failures matter, such as a full disk.
        let relay_failure = async {
            match relay_result.await {
                Err(e) if !is_hang_up(&e) => e,
                _ => std::future::pending().await,
            }
        };
        // A failed relay also makes the migration fail, so its error is checked first.
        tokio::select! {
            biased;
            error = relay_failure => return Err(error),
            migrated = migrate => migrated?,
        }
        Ok(paused_at)
    }

    /// Cancels the migration if it is still running, and resumes the source.
    pub(super) async fn cancel(mut self) -> io::Result<()> {
        self.source.execute("migrate_cancel").await?;
        let resume = async {
            loop {
                let QmpEvent { name, data, .. } = next_event(&mut self.source_events).await?;
                let status = data["status"].as_str().unwrap_or_default();
                if name == "MIGRATION" && ["completed", "failed", "cancelled"].contains(&status) {
                    break;
                }
            }
            // The event comes a moment before QEMU leaves the run state `finish-migrate`, in which it refuses `cont`.
            while self.source.ask("query-status", &json!({})).await?["status"] == "finish-migrate" {
                tokio::task::yield_now().await;
            }
            self.source.execute("cont").await
        };
        with_timeout(DEVICE_STATE_TIMEOUT, resume).await
    }
}

/// Whether the relay only failed because one QEMU closed its socket. That QEMU then reports the real reason.
fn is_hang_up(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

/// Writes the receiver's device state to a file. Its memory is left out, because that is in the memory file already.
pub(super) async fn save_device(receiver: &Qmp, state_file: &Path) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
    let mut file = nofollow::open_file(state_file, flags)?;
    let mut events = enable_events(receiver).await?;
    set_capability(receiver, IGNORE_SHARED_MEMORY, true).await?;

    let mut stream = socket(receiver, "migrate").await?.take(DEVICE_BYTES_MAX);
    let write = run_blocking(move || {
        let copied_bytes = io::copy(&mut stream, &mut file)?;
        if copied_bytes == DEVICE_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        Ok(())
    });
    with_timeout(DEVICE_STATE_TIMEOUT, write).await?;
    with_timeout(DEVICE_STATE_TIMEOUT, wait_for_completion(receiver, &mut events, &mut None)).await
}

/// Loads a device state into a QEMU that has mapped the matching memory file.
pub(super) async fn restore(qmp: &Qmp, state_file: &Path) -> io::Result<()> {
    let mut file = nofollow::open_file(state_file, OFlags::RDONLY)?;
    let mut events = enable_events(qmp).await?;
    set_capability(qmp, IGNORE_SHARED_MEMORY, true).await?;

    let mut stream = socket(qmp, "migrate-incoming").await?;
    // The copy's own result is ignored. QEMU reports whether it got all that it needs, and why it stopped reading.
    drop(task::spawn_blocking(move || io::copy(&mut file, &mut stream)));
    with_timeout(DEVICE_STATE_TIMEOUT, wait_for_completion(qmp, &mut events, &mut None)).await
}

/// Starts a migration on a new socket pair with [`transfer`], and returns this process's end.
///
/// Even a migration to or from a file goes through a socket. QEMU 11 refuses a file's descriptor, and QEMU 7.2 has no
/// other way to use a file.
async fn socket(qmp: &Qmp, command: &str) -> io::Result<UnixStream> {
    let (holder_end, qemu_end) = UnixStream::pair()?;
    transfer(qmp, command, qemu_end.as_fd()).await?;
    Ok(holder_end)
}

/// Passes `fd` to QEMU, and starts a migration on it. `command` is `migrate` to send, or `migrate-incoming` to receive.
async fn transfer(qmp: &Qmp, command: &str, fd: BorrowedFd<'_>) -> io::Result<()> {
    qmp.pass("getfd", &json!({ "fdname": FD_NAME }), fd).await?;
    qmp.execute_with(command, &json!({ "uri": format!("fd:{FD_NAME}") })).await
}

/// Subscribes to QEMU's events, and makes it send one for each change of a migration's status.
async fn enable_events(qmp: &Qmp) -> io::Result<broadcast::Receiver<QmpEvent>> {
    let events = qmp.events();
    set_capability(qmp, "events", true).await?;
    Ok(events)
}

async fn set_capability(qmp: &Qmp, name: &str, state: bool) -> io::Result<()> {
    let capabilities = json!({ "capabilities": [{ "capability": name, "state": state }] });
    qmp.execute_with("migrate-set-capabilities", &capabilities).await
}

/// Waits for the next event. If the channel has overflowed, the lost events are skipped.
pub(super) async fn next_event(events: &mut broadcast::Receiver<QmpEvent>) -> io::Result<QmpEvent> {
    loop {
        match events.recv().await {
            Ok(event) => return Ok(event),
            Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return Err(io::ErrorKind::NotConnected.into()),
        }
    }
}

/// Waits until this QEMU's migration has completed or failed.
///
/// If the guest pauses meanwhile, the time is stored in `paused_at`, where it survives a timeout of this future.
async fn wait_for_completion(
    qmp: &Qmp,
    events: &mut broadcast::Receiver<QmpEvent>,
    paused_at: &mut Option<Instant>,
) -> io::Result<()> {
    loop {
        let QmpEvent { name, data, received_at } = next_event(events).await?;
        match (name.as_str(), data["status"].as_str()) {
            ("STOP", _) => *paused_at = Some(received_at),
            ("MIGRATION", Some("completed")) => return Ok(()),
            ("MIGRATION", Some("failed" | "cancelled")) => return Err(failure_reason(qmp).await),
            _ => {}
        }
    }
}

async fn failure_reason(qmp: &Qmp) -> io::Error {
    match qmp.ask("query-migrate", &json!({})).await {
        Ok(reply) => {
            let reason = reply["error-desc"].as_str().unwrap_or("QEMU gave no reason; see its log");
            io::Error::other(reason.to_owned())
        }
        Err(e) => e,
    }
}

/// Whether a command failed because this version of QEMU does not have it.
pub(super) fn is_unknown_command(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::Unsupported
}

/// Starts copying the overlay of the block node `node`, as it is now, to the empty overlay at `target`. The copy
/// continues in the background, and [`finish_disk_copy`] waits for it.
pub(super) async fn begin_disk_copy(qmp: &Qmp, node: &str, target: &Path) -> io::Result<()> {
    // The target is not in QEMU's sandbox, so it is passed as a descriptor.
    let file = nofollow::open_file(target, OFlags::RDWR)?;
    qmp.pass("add-fd", &json!({ "fdset-id": COPY_FDSET_ID }), file.as_fd()).await?;
    let target_node = json!({
        "driver": "qcow2", "node-name": COPY_ID, "discard": "unmap",
        "file": { "driver": "file", "filename": format!("/dev/fdset/{COPY_FDSET_ID}") },
        // Only the overlay's own content is written, so its backing file is not opened.
        "backing": Value::Null,
    });
    qmp.execute_with("blockdev-add", &target_node).await?;

    // With `top`, the job copies only the overlay, and nothing from the layers below it.
    let job = json!({ "job-id": COPY_ID, "device": node, "target": COPY_ID, "sync": "top" });
    let started = qmp.execute_with("blockdev-backup", &job).await;
    if started.is_err() {
        // An error in the cleanup would only hide the first one.
        drop(close_copy_target(qmp).await);
    }
    started
}

/// Waits until the disk copy has ended, and then closes its target. The caller must subscribe to `events` before it
/// starts the copy, or the event for the copy's end could be missed.
pub(super) async fn finish_disk_copy(
    qmp: &Qmp,
    events: &mut broadcast::Receiver<QmpEvent>,
) -> io::Result<()> {
    let result = loop {
        let QmpEvent { name, data, .. } = next_event(events).await?;
        // In a job's events, this field is the job's ID.
        if data["device"] != COPY_ID {
            continue;
        }
        match (name.as_str(), data["error"].as_str()) {
            ("BLOCK_JOB_COMPLETED", None) => break Ok(()),
            ("BLOCK_JOB_COMPLETED", Some(error)) => break Err(io::Error::other(error.to_owned())),
            ("BLOCK_JOB_CANCELLED", _) => break Err(io::Error::other("the copy was cancelled")),
            _ => {}
        }
    };
    close_copy_target(qmp).await?;
    result
}

async fn close_copy_target(qmp: &Qmp) -> io::Result<()> {
    qmp.execute_with("blockdev-del", &json!({ "node-name": COPY_ID })).await?;
    // QEMU keeps any descriptor that it has already opened from the set, but cannot open the file again.
    qmp.execute_with("remove-fd", &json!({ "fdset-id": COPY_FDSET_ID })).await
}

#[cfg(test)]
pub(super) mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::sync::mpsc;

    use super::*;

    /// A QEMU that completes each migration at once, and the commands that it gets. It returns `answer` for each.
    pub(in super::super) async fn recorded(
        answer: Value,
    ) -> (Qmp, std::sync::mpsc::Receiver<String>) {
        let (ours, theirs) = tokio::net::UnixStream::pair().unwrap();
        let (record, commands) = std::sync::mpsc::channel();
        tokio::spawn(async move {
            let mut lines = BufReader::new(theirs).lines();
            lines.get_mut().write_all(b"{\"QMP\": {}}\n").await.unwrap();
            while let Ok(Some(line)) = lines.next_line().await {
                let asked: Value = serde_json::from_str(&line).unwrap();
                drop(record.send(asked["execute"].as_str().unwrap().to_owned()));
                let mut said = format!("{}\n", json!({ "return": answer, "id": asked["id"] }));
                if asked["arguments"]["uri"].is_string() {
                    said += "{\"event\": \"MIGRATION\", \"data\": {\"status\": \"completed\"}}\n";
                }
                lines.get_mut().write_all(said.as_bytes()).await.unwrap();
            }
        });
        (Qmp::connect(ours, mpsc::unbounded_channel().0).await.unwrap(), commands)
    }

    #[tokio::test]
    async fn no_running_guest_is_migrated_under_hvf() {
        for (accel, expected) in [(Accel::Hvf, "stop migrate"), (Accel::Kvm, "migrate")] {
            let (source, commands) = recorded(json!({})).await;
            let (receiver, _) = recorded(json!({})).await;

            let ends = MigrationEnds { source: &source, accel, receiver: &receiver, memory: None };
            Migration::begin(ends, Pace::Finish).await.unwrap().finish().await.unwrap();
            let commands = commands.try_iter().filter(|name| name == "stop" || name == "migrate");
            assert_eq!(commands.collect::<Vec<_>>().join(" "), expected);
        }
    }
}
