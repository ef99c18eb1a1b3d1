//! Owns the kinds of errors, the stable word of each, and who has to act on it. It must not make errors.

use crate::base::words::{Worded, words};

words! {
    /// The kind of an error, for a caller to match on.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub enum ErrorKind {
        /// The name of a VM or cluster is empty, too long, or has characters that a host name cannot have.
        InvalidName = "invalid_name",
        /// A number or option of the request is zero, far too large, or contradicts another.
        InvalidSpec = "invalid_spec",
        /// A host or guest path is missing, relative where it must be absolute, or of the wrong type.
        InvalidPath = "invalid_path",
        /// The value of an environment variable or setting cannot be used.
        InvalidSetting = "invalid_setting",
        /// There is no image with that alias.
        UnknownImage = "unknown_image",
        /// The image cannot be read: it is damaged, or in an unknown format.
        ImageUnreadable = "image_unreadable",
        /// The image has no kernel that can be booted.
        ImageWithoutKernel = "image_without_kernel",
        /// A downloaded file did not match its checksum and was discarded.
        ChecksumMismatch = "checksum_mismatch",
        /// A download failed.
        Download = "download",
        /// Something had to be downloaded, but `FLEETBOX_OFFLINE` forbids it.
        Offline = "offline",
        /// There is no space left on the host's disk.
        NoSpace = "no_space",
        /// The state root cannot be used: it is not writable, or its path is too long for a socket.
        StateRoot = "state_root",
        /// The host lacks something that fleetbox needs, such as `/dev/net/tun` for the kernel's network.
        HostUnsupported = "host_unsupported",
        /// The virtual machine monitor is not installed, or this host lacks what it needs. A test is skipped.
        BackendUnavailable = "backend_unavailable",
        /// The VM's backend does not support this. [`Backend::capabilities`](crate::Backend::capabilities) says what it
        /// supports.
        Unsupported = "unsupported",
        /// This backend or platform cannot join VMs to a cluster.
        ClustersUnsupported = "clusters_unsupported",
        /// The holder could not be started, or does not answer.
        HolderUnavailable = "holder_unavailable",
        /// The holder or the VM's monitor ended while it was needed.
        HolderDied = "holder_died",
        /// The holder uses another version of the control protocol.
        ProtocolMismatch = "protocol_mismatch",
        /// There is no VM of that name, or the thing asked for does not exist.
        NotFound = "not_found",
        /// The VM is not running.
        NotRunning = "not_running",
        /// The snapshot cannot be restored here: it is damaged or of a newer release, or the monitor refuses it.
        SnapshotUnusable = "snapshot_unusable",
        /// The VM exists, but in a state that forbids this call. For example, another holder runs it.
        Conflict = "conflict",
        /// The guest did not boot. The message names the stage that it reached.
        BootFailed = "boot_failed",
        /// The guest could not be reached at that port or address.
        Connect = "connect",
        /// The guest has another host key than the one that it got before its first boot.
        HostKeyMismatch = "host_key_mismatch",
        /// The guest refused fleetbox's key.
        Authentication = "authentication",
        /// The SSH connection was lost.
        ConnectionLost = "connection_lost",
        /// The command ran and failed. [`Error::output`](crate::Error::output) has its output.
        CommandFailed = "command_failed",
        /// The call reached its time limit.
        TimedOut = "timed_out",
        /// The condition that [`Vm::wait`](crate::Vm::wait) waited for can no longer come true.
        WaitFailed = "wait_failed",
        /// A copy failed, or was stopped because it would have broken a rule.
        Copy = "copy",
        /// The host's operating system returned an error, which is the source.
        Io = "io",
        /// This is a defect of fleetbox.
        Internal = "internal",
        /// The monitor is installed, but cannot be run: it is too old, not executable, or misses files in its sandbox.
        /// A test fails.
        MonitorUnusable = "monitor_unusable",
        /// The engine of another host cannot be started, or the connection to it is lost.
        HostUnreachable = "host_unreachable",
    }

    /// The stable name of the kind in `snake_case`, as `--output json` prints it.
    pub fn as_str;
}

/// The party that has to act on an [`ErrorKind`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Blame {
    /// The caller: the request cannot be fulfilled.
    Request,
    /// The owner of the host: it lacks something, or something on it failed.
    Host,
    /// The owner of the guest or its image: the guest failed.
    Guest,
    /// The developers of fleetbox.
    Internal,
}

impl ErrorKind {
    /// Returns the party that has to act on this kind of error.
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

    /// The reverse of [`ErrorKind::as_str`]. A word that this version does not know is [`ErrorKind::Internal`].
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
