//! What all *links* (connections to remote hosts) share in the calling process: its exit, its notices to the user, and
//! its own state directory.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{LazyLock, Mutex, OnceLock};
use std::time::Duration;

use tokio::sync::watch;

use super::transport;
use crate::base::digest::Sha256;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::progress::ProgressSink;
use crate::base::text::hex;
use crate::store::paths::Paths;
use crate::store::whole::make_private_dir;

static NOTICE_RECEIVER: OnceLock<fn(&str)> = OnceLock::new();
/// Becomes true when the process exits.
static EXITING: LazyLock<watch::Sender<bool>> = LazyLock::new(|| {
    crate::sys::at_exit::call(announce_exit);
    watch::Sender::new(false)
});

/// Delays the exit of the process, by at most a second, until it is dropped. This gives a link time to tell its host
/// that it is leaving. The host would otherwise keep the VMs running while it waits for a reconnection. It also lets a
/// login prompt restore the terminal.
pub(super) struct ExitWatch(watch::Receiver<bool>);

impl ExitWatch {
    pub(super) fn new() -> Self {
        Self(EXITING.subscribe())
    }

    /// Runs `work`, but cancels it when the process exits.
    pub(super) async fn run<T>(&mut self, work: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            _ = self.0.wait_for(|exiting| *exiting) => Err(Error::new(ErrorKind::HostUnreachable, "this process is exiting")),
            done = work => done,
        }
    }
}

/// Runs at exit. It cancels the watched work, and waits until every `ExitWatch` has been dropped.
fn announce_exit() {
    // The exiting thread has lost its thread-local values, which waking a task may need. So a new thread does this.
    let announced = std::thread::spawn(|| {
        EXITING.send_replace(true);
        transport::runtime().block_on(async {
            drop(tokio::time::timeout(Duration::from_secs(1), EXITING.closed()).await);
        });
    });
    drop(announced.join());
}

/// Sets the receiver of notices about hosts, for calls that report no progress.
pub fn on_host_notice(receiver: fn(&str)) {
    NOTICE_RECEIVER.get_or_init(|| receiver);
}

/// Tells the user something about a host. One command makes many calls, so without a sink each text is shown only once.
pub(in crate::engine) fn notice(progress: &ProgressSink, text: &str) {
    static SHOWN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    progress.note(text);
    if !progress.has_receiver()
        && let Some(receiver) = NOTICE_RECEIVER.get()
        && unpoisoned(&SHOWN).insert(text.to_owned())
    {
        receiver(text);
    }
}

/// The caller's own state directory, ready for shared files and uploads.
pub(super) fn own_paths() -> Result<Paths> {
    let paths = Paths::from_env()?.open()?;
    paths.prepare_root()?;
    make_private_dir(&paths.blobs())?;
    make_private_dir(&paths.hosts())?;
    Ok(paths)
}

/// The path of a lock or marker file that this user's processes share. `key` may be any text, so it is hashed.
pub(in crate::engine) fn shared_file(kind: &str, key: &str) -> Result<PathBuf> {
    Ok(own_paths()?.hosts().join(format!("{kind}-{}", hex(&Sha256::digest(key)[..12]))))
}
