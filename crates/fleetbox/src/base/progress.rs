//! Defines the progress events of long operations, such as starting a VM or building an image.
//!
//! An operation sends [`Progress`] events to a [`ProgressSink`], which wraps the caller's callback. The caller decides
//! how to display them.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};

use crate::base::mutex::unpoisoned;
use crate::base::untrusted::credentials::without_credentials;
use crate::base::words::words;

words! {
    /// A stage of starting a VM. The stages are listed in the order in which they happen.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
    #[non_exhaustive]
    pub enum Stage {
        /// The image is found, or built from packages.
        Image = "image",
        /// The image or a VMM is downloaded.
        Download = "download",
        /// The golden snapshot, which warm starts restore, is looked up or created.
        Golden = "golden",
        /// The disk, the cloud-init seed, the kernel and the holder are prepared.
        Prepare = "prepare",
        /// The fixtures are packed, if there are any.
        Pack = "pack",
        /// A snapshot is restored, and the VM gets a new identity.
        Restore = "restore",
        /// The VMM is running, but the guest kernel has not printed anything yet.
        Firmware = "firmware",
        /// The guest's kernel starts.
        Kernel = "kernel",
        /// The guest's initrd looks for the root file system.
        Initrd = "initrd",
        /// The root file system is mounted.
        Root = "root",
        /// systemd runs in the guest.
        Init = "init",
        /// cloud-init reads its seed, before there is a network.
        CloudInitLocal = "cloud-init-local",
        /// The network is up.
        Network = "network",
        /// cloud-init configures the guest.
        CloudInit = "cloud-init",
        /// fleetbox waits until it can log in to the guest's sshd.
        Ssh = "ssh",
        /// A file is uploaded to a remote host. This comes before all other stages.
        Upload = "upload",
        /// A tool on the host builds, pulls or exports a container image.
        ContainerImage = "container-image",
        /// A container image is unpacked in the guest.
        ContainerLoad = "container-load",
        /// A container starts, and fleetbox waits until it is healthy.
        ContainerStart = "container-start",
    }

    /// The name of the stage, in lowercase.
    ///
    /// ```
    /// assert_eq!(fleetbox::Stage::CloudInit.as_str(), "cloud-init");
    /// ```
    pub fn as_str;
}

impl Stage {
    /// A plain description for a progress display. Consecutive stages may share one, and the wording may change.
    ///
    /// ```
    /// assert_eq!(fleetbox::Stage::Initrd.description(), "booting the kernel");
    /// ```
    #[must_use]
    pub fn description(self) -> &'static str {
        match self {
            Self::Image => "preparing the image",
            Self::Download => "downloading",
            Self::Golden => "preparing the golden snapshot",
            Self::Prepare => "preparing the disk",
            Self::Pack => "packing fixtures",
            Self::Restore => "restoring a snapshot",
            Self::Firmware | Self::Kernel | Self::Initrd | Self::Root => "booting the kernel",
            Self::Init => "starting services",
            Self::CloudInitLocal | Self::Network | Self::CloudInit => "configuring the guest",
            Self::Ssh => "waiting for SSH",
            Self::Upload => "uploading",
            Self::ContainerImage => "fetching the container image",
            Self::ContainerLoad => "loading the container image",
            Self::ContainerStart => "starting the container",
        }
    }
}

/// A progress event from a long operation. Events arrive in order. A stage that has nothing to do may be skipped.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Progress {
    /// This stage begins, and the one before it is over.
    Begin(Stage),
    /// The progress of a stage, in bytes.
    Advance {
        /// The stage.
        stage: Stage,
        /// The number of bytes that are done.
        done: u64,
        /// The total number of bytes, if it is known.
        total: Option<u64>,
    },
    /// A boot stage begins while the golden snapshot is being created, within [`Stage::Golden`].
    GoldenStage(Stage),
    /// A message to show to the user, such as a fallback, an ignored option, or a wait for another process.
    Note(String),
    /// A step of a derived image begins, or is skipped because its layer exists.
    Step {
        /// The number of the step, counted from 1.
        number: usize,
        /// The total number of steps.
        total: usize,
        /// The step on one line, as it is written in an image file.
        text: String,
        /// Whether the step is skipped because its layer exists.
        cached: bool,
    },
    /// A line of a step's output. It is safe to print to a terminal.
    Output(String),
    /// The VM or the derived image is ready. No more events follow.
    Ready,
}

/// Delivers progress events to an optional callback. The default sink discards them.
///
/// The callback may be called from any thread. It must return quickly, and must not panic.
#[derive(Clone, Default)]
pub(crate) struct ProgressSink(Option<Arc<dyn Fn(Progress) + Send + Sync>>);

impl ProgressSink {
    pub(crate) fn new(callback: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(callback)))
    }

    pub(crate) fn has_receiver(&self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn send(&self, event: Progress) {
        if let Some(callback) = &self.0 {
            callback(event);
        }
    }

    pub(crate) fn begin(&self, stage: Stage) {
        self.send(Progress::Begin(stage));
    }

    pub(crate) fn advance(&self, stage: Stage, done: u64, total: Option<u64>) {
        self.send(Progress::Advance { stage, done, total });
    }

    /// Like [`ProgressSink::note`], for a `fact` about this host that every start would repeat. The callback always
    /// gets the note, but each fact is logged only once per process. `suffix` is appended, and may differ between
    /// calls.
    pub(crate) fn note_logged_once(&self, fact: &str, suffix: &str) {
        static LOGGED_FACTS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

        let text = without_credentials(&format!("{fact}{suffix}")).into_owned();
        let is_new = unpoisoned(&LOGGED_FACTS).insert(fact.to_owned());
        if is_new {
            log::warn!("{text}");
        }
        self.send(Progress::Note(text));
    }

    /// Sends a note, and also logs it as a warning, for users who have set no callback.
    pub(crate) fn note(&self, text: impl Into<String>) {
        let text = without_credentials(&text.into()).into_owned();
        log::warn!("{text}");
        self.send(Progress::Note(text));
    }
}

impl fmt::Debug for ProgressSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "ProgressSink(set)" } else { "ProgressSink(none)" })
    }
}

/// The progress sinks of one engine call: one for each VM in the call, in the same order.
#[derive(Clone, Default)]
pub(crate) struct Listeners(pub Arc<[ProgressSink]>);

impl Listeners {
    /// The sink for the VM at `index`, or a sink that discards events if there is none.
    pub(crate) fn of(&self, index: usize) -> ProgressSink {
        self.0.get(index).cloned().unwrap_or_default()
    }
}
