//! Owns moving a VM's state between two QEMUs, or between QEMU and a file (QEMU's docs/devel/migration): the QMP
//! commands, and waiting until they are done. It must not know the purpose of a move.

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

/// How long a guest's memory is saved while the guest runs. A guest that writes faster than the memory can be saved is
/// then paused.
const LIVE_COPY_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a guest may stand still for the last part of its memory, as QEMU estimates it.
const DOWNTIME_LIMIT: Duration = Duration::from_millis(100);
/// How long saving the memory of a paused guest may take: enough for a few gigabytes on a slow host.
const PAUSED_COPY_TIMEOUT: Duration = Duration::from_mins(3);
/// How long saving or loading the device state of a VM may take: it takes some 10 ms, and the rest is for a busy
/// host.
const DEVICE_STATE_TIMEOUT: Duration = Duration::from_secs(30);
/// QEMU's name for the fd that the state goes through.
const FD_NAME: &str = "state";
/// The capability that leaves out memory in shared files.
const IGNORE_SHARED_MEMORY: &str = "x-ignore-shared";
/// Far more than devices and firmware have.
const DEVICE_BYTES_MAX: u64 = 1 << 30;
/// In effect unlimited.
const BYTES_PER_S_MAX: u64 = 1 << 40;
/// QEMU divides the limit by ten, and takes a result of zero for no limit.
const BYTES_PER_S_MIN: u64 = 100;

/// How eagerly a migration proceeds.
#[derive(Debug, Clone, Copy)]
pub(super) enum Pace {
    /// At full speed, and ending as soon as the guest's pause would be short.
    Finish,
    /// At full speed, but ending only if next to nothing is left.
    Early,
    /// One page at a time.
    Held,
}

/// The two ends of a migration.
#[derive(Clone, Copy)]
pub(super) struct MigrationEnds<'a> {
    pub source: &'a Qmp,
    pub accel: Accel,
    /// A QEMU that waits for a VM.
    pub receiver: &'a Qmp,
    /// The receiver's memory, if the [`relay`] can write it.
    pub memory: Option<&'a Arc<File>>,
}

/// A running VM that is being copied.
pub(super) struct Migration<'a> {
    source: &'a Qmp,
    source_events: broadcast::Receiver<QmpEvent>,
    receiver: &'a Qmp,
    receiver_events: broadcast::Receiver<QmpEvent>,
    /// The outcome of the relay, which runs whether or not this is polled.
    relayed: BoxFuture<'static, io::Result<()>>,
}

impl<'a> Migration<'a> {
    pub(super) async fn begin(ends: MigrationEnds<'a>, pace: Pace) -> io::Result<Self> {
        let MigrationEnds { source, accel, receiver, memory } = ends;
        // No other copy of a socket may outlast this call, so that each side notices when the other exits.
        let receiver_events = enable_events(receiver).await?;
        let mut to_receiver = socket(receiver, "migrate-incoming").await?;
        let mut relayed: BoxFuture<'_, _> = Box::pin(async { Ok(()) });
        if let Some(memory) = memory.cloned() {
            let (to_relay, from_source) = UnixStream::pair()?;
            let onward = std::mem::replace(&mut to_receiver, to_relay);
            let work = task::spawn_blocking(move || relay::relay(from_source, onward, &memory));
            relayed = Box::pin(async { work.await.map_err(io::Error::other)? });
        }

        let source_events = enable_events(source).await?;
        // The source may have been restored itself, which set this capability.
        set_capability(source, IGNORE_SHARED_MEMORY, false).await?;
        let mut migration = Self { source, source_events, receiver, receiver_events, relayed };
        migration.set_pace(pace).await?;
        // QEMU's tracking of written pages under HVF aborts up to 11.0.0, and misses parts of pages afterwards
        // (`hvf_handle_exception`).
        if accel == Accel::Hvf {
            source.execute("stop").await?;
        }
        transfer(source, "migrate", to_receiver.as_fd()).await?;
        Ok(migration)
    }

    pub(super) async fn set_pace(&mut self, pace: Pace) -> io::Result<()> {
        let pause_ms = match pace {
            Pace::Finish => DOWNTIME_LIMIT.as_millis() as u64,
            Pace::Early | Pace::Held => 1,
        };
        let bytes_per_s = match pace {
            Pace::Finish | Pace::Early => BYTES_PER_S_MAX,
            Pace::Held => BYTES_PER_S_MIN,
        };
        let parameters = json!({ "max-bandwidth": bytes_per_s, "downtime-limit": pause_ms });
        self.source.execute_with("migrate-set-parameters", &parameters).await
    }

    /// Returns when the VM stands still and is copied completely, with the time at which it stopped, if it ran
    /// before.
    pub(super) async fn finish(self) -> io::Result<Option<Instant>> {
        let Self { source, mut source_events, receiver, mut receiver_events, relayed } = self;
        let mut still = None;
        let migrated = async {
            let live = wait_for_completion(source, &mut source_events, &mut still);
            if let Ok(outcome) = tokio::time::timeout(LIVE_COPY_TIMEOUT, live).await {
                outcome?;
            } else {
                source.execute("stop").await?;
                with_timeout(
                    PAUSED_COPY_TIMEOUT,
                    wait_for_completion(source, &mut source_events, &mut still),
                )
                .await?;
            }
            with_timeout(
                PAUSED_COPY_TIMEOUT,
                wait_for_completion(receiver, &mut receiver_events, &mut None),
            )
            .await
        };
        // The receiver cannot complete before the relay has written every page, so only its failure is of interest.
        let failed_write = async {
            match relayed.await {
                Err(e) if !is_hang_up(&e) => e,
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            error = failed_write => return Err(error),
            migrated = migrated => migrated?,
        }
        Ok(still)
    }

    /// Ends the migration, unless it is over, and lets the source run.
    pub(super) async fn cancel(mut self) -> io::Result<()> {
        self.source.execute("migrate_cancel").await?;
        let over = async {
            loop {
                let QmpEvent { name, data, .. } = next_event(&mut self.source_events).await?;
                let status = data["status"].as_str().unwrap_or_default();
                if name == "MIGRATION" && ["completed", "failed", "cancelled"].contains(&status) {
                    break;
                }
            }
            // The event comes a moment before QEMU settles the guest's state, and `cont` is refused until then.
            while self.source.ask("query-status", &json!({})).await?["status"] == "finish-migrate" {
                tokio::task::yield_now().await;
            }
            self.source.execute("cont").await
        };
        with_timeout(DEVICE_STATE_TIMEOUT, over).await
    }
}

/// Whether a QEMU has closed its end. It then reports the reason itself.
fn is_hang_up(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

/// Writes the state that is not in the VM's memory file.
pub(super) async fn save_device(receiver: &Qmp, device: &Path) -> io::Result<()> {
    let mut file = nofollow::open_file(device, OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC)?;
    let mut events = enable_events(receiver).await?;
    set_capability(receiver, IGNORE_SHARED_MEMORY, true).await?;
    let mut state = socket(receiver, "migrate").await?.take(DEVICE_BYTES_MAX);
    let written = run_blocking(move || match io::copy(&mut state, &mut file)? {
        DEVICE_BYTES_MAX => Err(io::ErrorKind::FileTooLarge.into()),
        _ => Ok(()),
    });
    with_timeout(DEVICE_STATE_TIMEOUT, written).await?;
    with_timeout(DEVICE_STATE_TIMEOUT, wait_for_completion(receiver, &mut events, &mut None)).await
}

/// Loads that state into a VM that has the memory file already.
pub(super) async fn restore(qmp: &Qmp, device: &Path) -> io::Result<()> {
    let mut file = nofollow::open_file(device, OFlags::RDONLY)?;
    let mut events = enable_events(qmp).await?;
    set_capability(qmp, IGNORE_SHARED_MEMORY, true).await?;
    let mut state = socket(qmp, "migrate-incoming").await?;
    // QEMU tells whether it got all that it needs, and why it has stopped reading.
    drop(task::spawn_blocking(move || io::copy(&mut file, &mut state)));
    with_timeout(DEVICE_STATE_TIMEOUT, wait_for_completion(qmp, &mut events, &mut None)).await
}

/// Begins a transfer, and returns its other end. QEMU 11 refuses the fd of a file, and 7.2 has no other way to name one.
async fn socket(qmp: &Qmp, command: &str) -> io::Result<UnixStream> {
    let (ours, theirs) = UnixStream::pair()?;
    transfer(qmp, command, theirs.as_fd()).await.map(|()| ours)
}

/// Begins to send or receive the state through `fd`.
async fn transfer(qmp: &Qmp, command: &str, fd: BorrowedFd<'_>) -> io::Result<()> {
    qmp.pass("getfd", &json!({ "fdname": FD_NAME }), fd).await?;
    qmp.execute_with(command, &json!({ "uri": format!("fd:{FD_NAME}") })).await
}

async fn enable_events(qmp: &Qmp) -> io::Result<broadcast::Receiver<QmpEvent>> {
    let events = qmp.events();
    set_capability(qmp, "events", true).await?;
    Ok(events)
}

async fn set_capability(qmp: &Qmp, name: &str, state: bool) -> io::Result<()> {
    let capabilities = json!({ "capabilities": [{ "capability": name, "state": state }] });
    qmp.execute_with("migrate-set-capabilities", &capabilities).await
}

/// The next event. Events that came too fast to be read are skipped.
pub(super) async fn next_event(events: &mut broadcast::Receiver<QmpEvent>) -> io::Result<QmpEvent> {
    loop {
        match events.recv().await {
            Err(RecvError::Lagged(_)) => {}
            received => return received.map_err(|_| io::ErrorKind::NotConnected.into()),
        }
    }
}

/// Waits until the move is done, and notes when the guest was stopped.
async fn wait_for_completion(
    qmp: &Qmp,
    events: &mut broadcast::Receiver<QmpEvent>,
    still: &mut Option<Instant>,
) -> io::Result<()> {
    loop {
        let QmpEvent { name, data, received_at } = next_event(events).await?;
        match (name.as_str(), data["status"].as_str()) {
            ("STOP", _) => *still = Some(received_at),
            ("MIGRATION", Some("completed")) => return Ok(()),
            ("MIGRATION", Some("failed" | "cancelled")) => return Err(failure_reason(qmp).await),
            _ => {}
        }
    }
}

async fn failure_reason(qmp: &Qmp) -> io::Error {
    match qmp.ask("query-migrate", &json!({})).await {
        Ok(told) => {
            let why = told["error-desc"].as_str().unwrap_or("QEMU gave no reason; see its log");
            io::Error::other(why.to_owned())
        }
        Err(e) => e,
    }
}

/// Whether QEMU does not know the command: some commands exist in some releases only.
pub(super) fn is_unknown_command(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::Unsupported
}

/// Starts copying the content of the disk's overlay, as it is now, to the empty overlay at `target`. The copy runs on
/// after this returns; [`finish_disk_copy`] waits for it.
pub(super) async fn begin_disk_copy(qmp: &Qmp, node: &str, target: &Path) -> io::Result<()> {
    let file = nofollow::open_file(target, OFlags::RDWR)?;
    // A confined VMM cannot open files by their names on the host.
    qmp.pass("add-fd", &json!({ "fdset-id": COPY_FDSET_ID }), file.as_fd()).await?;
    let target = json!({
        "driver": "qcow2", "node-name": COPY_ID, "discard": "unmap",
        "file": { "driver": "file", "filename": format!("/dev/fdset/{COPY_FDSET_ID}") },
        // Only the overlay's own content is written.
        "backing": Value::Null,
    });
    qmp.execute_with("blockdev-add", &target).await?;
    let job = json!({ "job-id": COPY_ID, "device": node, "target": COPY_ID, "sync": "top" });
    match qmp.execute_with("blockdev-backup", &job).await {
        Ok(()) => Ok(()),
        Err(e) => {
            // The first error is the one to report.
            drop(close_copy_target(qmp).await);
            Err(e)
        }
    }
}

/// The id of a disk copy's job and node, and the number of its file.
const COPY_ID: &str = "copy";
const COPY_FDSET_ID: u32 = 1;

async fn close_copy_target(qmp: &Qmp) -> io::Result<()> {
    qmp.execute_with("blockdev-del", &json!({ "node-name": COPY_ID })).await?;
    // QEMU keeps the descriptors it has opened, but cannot open the file again.
    qmp.execute_with("remove-fd", &json!({ "fdset-id": COPY_FDSET_ID })).await
}

/// Waits until the copy is done, and then closes its file.
pub(super) async fn finish_disk_copy(
    qmp: &Qmp,
    events: &mut broadcast::Receiver<QmpEvent>,
) -> io::Result<()> {
    let outcome = loop {
        let QmpEvent { name, data, .. } = next_event(events).await?;
        if data["device"] != COPY_ID {
            continue;
        }
        match (name.as_str(), data["error"].as_str()) {
            ("BLOCK_JOB_COMPLETED", None) => break Ok(()),
            ("BLOCK_JOB_COMPLETED", Some(why)) => break Err(io::Error::other(why.to_owned())),
            ("BLOCK_JOB_CANCELLED", _) => break Err(io::Error::other("the copy was cancelled")),
            _ => {}
        }
    };
    close_copy_target(qmp).await?;
    outcome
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
            let ((source, commands), (receiver, _)) =
                (recorded(json!({})).await, recorded(json!({})).await);
            let ends = MigrationEnds { source: &source, accel, receiver: &receiver, memory: None };
            Migration::begin(ends, Pace::Finish).await.unwrap().finish().await.unwrap();
            let commands = commands.try_iter().filter(|name| name == "stop" || name == "migrate");
            assert_eq!(commands.collect::<Vec<_>>().join(" "), expected);
        }
    }
}
