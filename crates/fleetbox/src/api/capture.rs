//! [`Capture`], the handle to a running packet capture.
//!
//! This process only opens the output file and passes its descriptor to the holder (the process that runs the cluster's
//! network), which reads the frames and writes them. The capture lasts as long as the connection that requested it, so
//! dropping the handle ends it.

use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use crate::base::absent::absent_is_none;
use crate::base::error::{Error, Result};
use crate::control::client::{CaptureHold, Client};
use crate::model::spec::Name;
use crate::sys::nofollow;

/// A packet capture, started by [`Vm::capture`](crate::Vm::capture) or [`Cluster::capture`](crate::Cluster::capture).
/// It runs until it is [stopped](Capture::stop) or dropped, or until its process exits.
///
/// ```no_run
/// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
/// let capture = vm.capture("web.pcap").await?;
/// vm.ssh("ping -c 1 db").await?;
/// println!("{} frames", capture.stop().await?.frames);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "the capture ends when this is dropped"]
pub struct Capture {
    /// The connection to the holder that keeps the capture running.
    hold: CaptureHold,
    /// The path of the file, or `None` if the caller opened it.
    path: Option<PathBuf>,
}

/// Frame counts for a finished capture.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Captured {
    /// The number of frames in the file.
    pub frames: u64,
    /// The number of frames dropped because they arrived faster than they could be written, or because the file was
    /// full.
    pub lost: u64,
}

impl Capture {
    /// Creates or truncates the file at `path`, and starts a capture into it.
    ///
    /// `scope` is `(vm, network)`. Without a VM, all members are captured. Without a network, the main one is used.
    pub(crate) async fn to_path(
        client: &Client,
        scope: (Option<&Name>, Option<&Name>),
        path: &Path,
    ) -> Result<Self> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
        // Under sudo, this refuses a user's symbolic links, which could lead root to overwrite any file.
        let file = nofollow::open_file(path, flags).map_err(|e| Error::io("write", path, e))?;
        let capture = Self::to_file(client, scope, file.as_fd()).await?;
        Ok(Self { path: Some(path.to_owned()), ..capture })
    }

    /// Like [`Capture::to_path`], for a file or pipe that is already open.
    pub(crate) async fn to_file(
        client: &Client,
        scope: (Option<&Name>, Option<&Name>),
        file: BorrowedFd<'_>,
    ) -> Result<Self> {
        Ok(Self { hold: client.capture(scope, file).await?, path: None })
    }

    /// Flushes the captured frames and stops the capture.
    ///
    /// # Errors
    /// - [`ErrorKind::Io`](crate::ErrorKind::Io) if some frames could not be written.
    /// - [`ErrorKind::HolderDied`](crate::ErrorKind::HolderDied) if the cluster's last VM stopped before this call.
    ///
    /// In both cases, the file contains only complete records.
    pub async fn stop(self) -> Result<Captured> {
        let (frames, lost) = self.hold.stop().await?;
        Ok(Captured { frames, lost })
    }

    /// Stops the capture and deletes its file, unless you opened the file yourself.
    ///
    /// Call this at the end of a test to keep the capture only on failure. If the test panics or returns early, the
    /// capture is dropped instead, which leaves a file of complete records behind.
    ///
    /// # Errors
    /// [`ErrorKind::Io`](crate::ErrorKind::Io) if the file cannot be removed.
    ///
    /// ```no_run
    /// # async fn example(cluster: fleetbox::Cluster) -> fleetbox::Result<()> {
    /// let capture = cluster.capture("target/election.pcap").await?;
    /// cluster.vm("node-1")?.ssh("./elect").await?; // the capture is kept if this fails
    /// capture.discard().await
    /// # }
    /// ```
    pub async fn discard(self) -> Result<()> {
        let Self { hold, path } = self;
        // A write error does not matter, because the capture is not wanted.
        drop(hold.stop().await);

        let Some(path) = path else { return Ok(()) };
        absent_is_none(nofollow::remove_file(&path)).map_err(|e| Error::io("remove", &path, e))?;
        Ok(())
    }
}
