//! Classifies errors. [`ErrorKind`] is the category that callers match on, and [`Blame`] groups the kinds by who can
//! fix the problem.
//!
//! Each kind has a stable name, which appears in JSON output and in errors that are sent between processes.

use crate::base::words::{Worded, words};

words! {
    /// The category of an [`Error`](crate::Error). Match on it to handle specific failures.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub enum ErrorKind {
        /// A VM or cluster name is empty, is too long, or contains characters that are not allowed in a host name.
        InvalidName = "invalid_name",
        /// A value in the request is out of range, or conflicts with another option.
        InvalidSpec = "invalid_spec",
        /// A host or guest path is missing, relative where it must be absolute, or of the wrong type.
        InvalidPath = "invalid_path",
        /// The value of an environment variable or setting cannot be used.
        InvalidSetting = "invalid_setting",
        /// There is no image with that alias.
        UnknownImage = "unknown_image",
        /// The image cannot be read: it is damaged, or in an unknown format.
        ImageUnreadable = "image_unreadable",
        /// The image contains no bootable kernel.
        ImageWithoutKernel = "image_without_kernel",
        /// A downloaded file did not match its checksum and was discarded.
        ChecksumMismatch = "checksum_mismatch",
        /// A download failed.
        Download = "download",
        /// Something had to be downloaded, but `FLEETBOX_OFFLINE` forbids it.
        Offline = "offline",
        /// There is no space left on the host's disk.
        NoSpace = "no_space",
        /// The state directory is not writable, or its path is too long for a socket.
        StateRoot = "state_root",
        /// The host lacks something that fleetbox needs, such as `/dev/net/tun` for kernel networking.
        HostUnsupported = "host_unsupported",
        /// The VMM is not installed, or this host does not meet its requirements. Tests are skipped on this error.
        BackendUnavailable = "backend_unavailable",
        /// The VM's backend does not support the operation. See
        /// [`Backend::capabilities`](crate::Backend::capabilities).
        Unsupported = "unsupported",
        /// This backend or platform cannot join VMs to a cluster.
        ClustersUnsupported = "clusters_unsupported",
        /// The holder (the process that supervises a cluster) could not be started or is not responding.
        HolderUnavailable = "holder_unavailable",
        /// The holder or the VMM exited unexpectedly.
        HolderDied = "holder_died",
        /// The holder uses a different version of the control protocol.
        ProtocolMismatch = "protocol_mismatch",
        /// The requested VM or other resource does not exist.
        NotFound = "not_found",
        /// The VM is not running.
        NotRunning = "not_running",
        /// The snapshot cannot be restored on this host: it is damaged, was created by a newer release, or was rejected
        /// by the VMM.
        SnapshotUnusable = "snapshot_unusable",
        /// The VM exists, but its current state does not allow the operation. For example, another holder is running
        /// it.
        Conflict = "conflict",
        /// The guest did not boot. The message names the stage that it reached.
        BootFailed = "boot_failed",
        /// The guest could not be reached at that port or address.
        Connect = "connect",
        /// The guest's SSH host key differs from the key that it was assigned before its first boot.
        HostKeyMismatch = "host_key_mismatch",
        /// The guest rejected fleetbox's SSH key.
        Authentication = "authentication",
        /// The SSH connection was lost.
        ConnectionLost = "connection_lost",
        /// The command ran and failed. [`Error::output`](crate::Error::output) returns its output.
        CommandFailed = "command_failed",
        /// The operation timed out.
        TimedOut = "timed_out",
        /// The condition passed to [`Vm::wait`](crate::Vm::wait) can no longer be met.
        WaitFailed = "wait_failed",
        /// A copy failed, or was stopped because it would have broken a rule.
        Copy = "copy",
        /// The host operating system returned an error, which is available as the error's source.
        Io = "io",
        /// A bug in fleetbox.
        Internal = "internal",
        /// The VMM is installed but cannot run: it is too old, is not executable, or needs files that are missing from
        /// its sandbox. Tests fail on this error instead of being skipped.
        MonitorUnusable = "monitor_unusable",
        /// The engine on a remote host could not be started, or the connection to it was lost.
        HostUnreachable = "host_unreachable",
        /// docker, podman, skopeo or Docker Compose is missing on this host, or has failed. Tests fail on this error
        /// instead of being skipped.
        ContainerTool = "container_tool",
    }

    /// The stable name of the kind in `snake_case`, as `--output json` prints it.
    pub fn as_str;
}

/// Where the problem behind an [`ErrorKind`] is, and therefore who can fix it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Blame {
    /// The caller's request cannot be fulfilled.
    Request,
    /// The host lacks something, or something on the host failed.
    Host,
    /// The guest or its image failed.
    Guest,
    /// There is a bug in fleetbox.
    Internal,
}

impl ErrorKind {
    /// Returns who is responsible for fixing this kind of error.
    ///
    /// ```
    /// use fleetbox::{Blame, ErrorKind};
    /// assert_eq!(ErrorKind::InvalidName.blame(), Blame::Request);
    /// ```
    #[must_use]
    pub fn blame(self) -> Blame {
        match self {
            Self::InvalidName
            | Self::InvalidSpec
            | Self::InvalidPath
            | Self::InvalidSetting
            | Self::UnknownImage
            | Self::NotFound
            | Self::NotRunning
            | Self::Conflict => Blame::Request,
            Self::ImageWithoutKernel
            | Self::BootFailed
            | Self::Connect
            | Self::HostKeyMismatch
            | Self::Authentication
            | Self::ConnectionLost
            | Self::CommandFailed
            | Self::TimedOut
            | Self::WaitFailed
            | Self::Copy => Blame::Guest,
            Self::Internal => Blame::Internal,
            _ => Blame::Host,
        }
    }

    /// The inverse of [`ErrorKind::as_str`]. A name that this release does not know becomes [`ErrorKind::Internal`].
    pub(crate) fn from_word(word: &str) -> Self {
        Self::of_word(word).unwrap_or(Self::Internal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This table is written by hand, so that the names, codes and variants that callers rely on do not change by
    /// accident.
    const KINDS: &str = "
        InvalidName invalid_name Request
        InvalidSpec invalid_spec Request
        InvalidPath invalid_path Request
        InvalidSetting invalid_setting Request
        UnknownImage unknown_image Request
        ImageUnreadable image_unreadable Host
        ImageWithoutKernel image_without_kernel Guest
        ChecksumMismatch checksum_mismatch Host
        Download download Host
        Offline offline Host
        NoSpace no_space Host
        StateRoot state_root Host
        HostUnsupported host_unsupported Host
        BackendUnavailable backend_unavailable Host
        Unsupported unsupported Host
        ClustersUnsupported clusters_unsupported Host
        HolderUnavailable holder_unavailable Host
        HolderDied holder_died Host
        HostUnreachable host_unreachable Host
        ProtocolMismatch protocol_mismatch Host
        NotFound not_found Request
        NotRunning not_running Request
        SnapshotUnusable snapshot_unusable Host
        Conflict conflict Request
        BootFailed boot_failed Guest
        Connect connect Guest
        HostKeyMismatch host_key_mismatch Guest
        Authentication authentication Guest
        ConnectionLost connection_lost Guest
        CommandFailed command_failed Guest
        TimedOut timed_out Guest
        WaitFailed wait_failed Guest
        Copy copy Guest
        Io io Host
        Internal internal Internal
        MonitorUnusable monitor_unusable Host
";

    #[test]
    fn every_kind_has_its_word_and_who_has_to_act() {
        let written: Vec<&str> = KINDS.lines().map(str::trim).filter(|l| !l.is_empty()).collect();
        for row in &written {
            let word = row.split(' ').nth(1).unwrap();
            let kind = ErrorKind::from_word(word);
            assert_eq!(format!("{kind:?} {} {:?}", kind.as_str(), kind.blame()), *row);
        }
        // `MonitorUnusable` is the last variant.
        assert_eq!(written.len(), ErrorKind::HostUnreachable as usize + 1);
        assert_eq!(ErrorKind::from_word("something_newer"), ErrorKind::Internal);
    }
}
