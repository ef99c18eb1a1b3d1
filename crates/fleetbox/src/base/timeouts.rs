//! The timeouts and polling intervals that several files share. A timeout that only one file uses is defined there.
//!
//! A [`Backoff`] is given by its first and its longest delay between two attempts, in milliseconds.
//!
//! The *holder* is the background process that runs a cluster's VMs and network. The *snapshot helper* is a program in
//! a guest that gives a VM restored from a snapshot its own name, addresses and host key.

use std::time::Duration;

use crate::base::backoff::Backoff;

/// How long a guest may take from its start to its first login, with KVM on bare metal. Progress on the console extends
/// this timeout, as well as [`BOOT_EMULATED`] and [`REBOOT`] (see `engine/diagnose/timeout.rs`).
pub(crate) const BOOT: Duration = Duration::from_mins(3);
/// The boot timeout for a guest that is emulated, or whose host is itself a VM. It is generous because several such
/// guests may boot at once on a laptop.
pub(crate) const BOOT_EMULATED: Duration = Duration::from_mins(10);
/// The delay between login attempts, and between reads of the console, during a boot.
pub(crate) const READY_POLL: Backoff = Backoff::from_millis(20, 100);
/// How long a guest may take to shut down cleanly. systemd stops most services well within this time.
pub(crate) const STOP_GRACE: Duration = Duration::from_mins(1);
/// How long a guest may take to read or set its clock, for example before and after a pause.
pub(crate) const CLOCK_ANSWER: Duration = Duration::from_secs(30);
/// How long a guest may take from a reboot request to its next login.
pub(crate) const REBOOT: Duration = Duration::from_mins(10);
/// The delay between checks of whether a guest has rebooted.
pub(crate) const REBOOT_POLL: Backoff = Backoff::from_millis(50, 250);
/// How long a new holder waits for the one-time token that confirms that it was started as a holder on purpose. The
/// token is written before the holder starts, so it is normally available at once.
pub(crate) const HOLDER_TOKEN: Duration = Duration::from_secs(5);
/// How long a peer may take to send its request after connecting to the holder, before it is disconnected.
pub(crate) const HOLDER_REQUEST: Duration = Duration::from_secs(10);
/// The interval at which the holder checks the sizes of console and log files. Even at full speed, a serial line writes
/// less than the size limit in this time.
pub(crate) const LOG_SIZE_POLL: Duration = Duration::from_secs(5);
/// How long the holder may take to notice that a VM has stopped.
pub(crate) const GONE: Duration = Duration::from_secs(1);
/// The delay between retries while the holder has not yet noticed that a VM has stopped.
pub(crate) const GONE_POLL: Backoff = Backoff::from_millis(2, 250);
/// How long a holder may take to reply. It does no slow work before it replies, except for booting, saving, stopping
/// and connecting, which have their own timeouts.
pub(crate) const HOLDER_REPLY: Duration = Duration::from_secs(30);
/// How long a holder may take to save VMs, for which it reads and writes all of their memory.
pub(crate) const HOLDER_SAVE: Duration = Duration::from_mins(10);
/// The age at which the files of an unfinished snapshot count as abandoned. Taking a snapshot only needs seconds.
pub(crate) const ABANDONED_AGE: Duration = Duration::from_mins(30);
/// How long a guest may take to release a NIC or disk that is being detached.
pub(crate) const DEVICE_RELEASE: Duration = Duration::from_secs(30);
/// The delay before a request to the guest's snapshot helper is sent again, since frames may be lost. The helper
/// carries out a repeated request only once.
pub(crate) const IDENTITY_RESEND: Backoff = Backoff::from_millis(250, 2_000);
/// How long the snapshot helper keeps answering requests after its work is done. This must be longer than the delays of
/// [`IDENTITY_RESEND`].
pub(crate) const HELPER_REPORT: Duration = Duration::from_secs(5);
/// How long a start waits for an earlier VMM to release the VM's disk. When a holder is killed, so are its VMMs, but
/// the kernel then needs time to free their guest memory.
pub(crate) const VMM_EXIT: Duration = Duration::from_secs(10);
/// The delay between checks of whether a disk has been released.
pub(crate) const DISK_LOCK_POLL: Backoff = Backoff::from_millis(1, 200);
/// How long a call to Virtualization.framework may take. At a VMM's first start, macOS also checks its signature.
pub(crate) const VZ_ANSWER: Duration = Duration::from_mins(1);
/// How long Virtualization.framework may take to cut a VM's power.
pub(crate) const VZ_STOP: Duration = Duration::from_secs(10);
/// How long Virtualization.framework may take to save or restore a VM, or to get a response from a slow disk.
pub(crate) const VZ_DISK: Duration = Duration::from_mins(3);
/// How long to wait for a VMM's exit status and the rest of its output, after its sockets have closed.
pub(crate) const VMM_EXIT_NOTICE: Duration = Duration::from_secs(1);
/// How long the guest's side of a copy may take to exit after the end of the archive. An emulated guest under load is
/// slow.
pub(crate) const COPY_END: Duration = Duration::from_secs(if cfg!(test) { 5 } else { 30 });
/// The delay between the host's checks of a wait condition.
pub(crate) const CONDITION_POLL: Backoff = Backoff::from_millis(20, 500);
/// How long connecting to a guest's port may take. ARP gives up on an absent guest after about 3 s, but a filtered port
/// takes longer.
pub(crate) const GUEST_CONNECT: Duration = Duration::from_secs(10);
/// The delay before accepting again when the process has run out of file descriptors. The pending connection stays in
/// the queue until some are closed.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long a guest's outbound connection may be idle before keepalive probes are sent to both ends. An end that has
/// vanished without closing, such as a guest that was reset, is detected after a few minutes. A guest that is paused or
/// cut off for a shorter time keeps its connections.
pub(crate) const EGRESS_PROBE_AFTER: Duration = Duration::from_mins(2);
/// The interval between the keepalive probes of an outbound connection.
pub(crate) const EGRESS_PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// How long a link that reorders frames holds one back. If no other frame overtakes it in this time, it is sent anyway.
pub(crate) const LINK_OVERTAKEN_WITHIN: Duration = Duration::from_millis(100);
/// The maximum duration of a fault plan. A longer plan is assumed to be a mistake.
pub(crate) const FAULT_PLAN_SPAN_MAX: Duration = Duration::from_hours(7 * 24);
