//! Owns the timeouts that several files use. A [`Backoff`] is the first and the longest pause between two attempts.

use std::time::Duration;

use crate::base::backoff::Backoff;

/// How long a guest on a working KVM may take from its start to its first login. Progress on its console extends
/// this time, the next one and [`REBOOT`] (`diagnose/timeout.rs`).
pub(crate) const BOOT: Duration = Duration::from_mins(3);
/// The same for a guest that is emulated, or whose host is a virtual machine itself. It is generous because several
/// such guests may boot side by side on a laptop.
pub(crate) const BOOT_EMULATED: Duration = Duration::from_mins(10);
/// The pauses between attempts to log in, and between looks at the console, during a boot.
pub(crate) const READY_POLL: Backoff = Backoff::from_millis(20, 100);
/// How long a guest may take to shut down by itself: systemd stops most services well within this.
pub(crate) const STOP_GRACE: Duration = Duration::from_mins(1);
/// How long the guest may take to read or to set its clock around a pause.
pub(crate) const CLOCK_ANSWER: Duration = Duration::from_secs(30);
/// How long a guest may take from the request to reboot to its next login.
pub(crate) const REBOOT: Duration = Duration::from_mins(10);
/// The pauses between looks at whether a guest has rebooted.
pub(crate) const REBOOT_POLL: Backoff = Backoff::from_millis(50, 250);
/// How long a new holder waits for its token, which can be read at once: it is written before the holder is started.
pub(crate) const HOLDER_TOKEN: Duration = Duration::from_secs(5);
/// How long a peer that has connected to the holder may take to send its request. Then it is dropped.
pub(crate) const HOLDER_REQUEST: Duration = Duration::from_secs(10);
/// The pause between looks at the size of consoles and logs: a serial line at full speed writes less than their bound
/// in this time.
pub(crate) const GROWTH_LOOK: Duration = Duration::from_secs(5);
/// How long it may take until the holder knows that a VM has ended.
pub(crate) const GONE: Duration = Duration::from_secs(1);
/// The pauses between looks at whether it knows.
pub(crate) const GONE_POLL: Backoff = Backoff::from_millis(2, 250);
/// How long a holder may take to reply. It does no slow work before it answers, except for booting, saving, stopping
/// and connecting, which have limits of their own.
pub(crate) const HOLDER_REPLY: Duration = Duration::from_secs(30);
/// How long a holder may take to save VMs: it reads and writes all of their memory.
pub(crate) const HOLDER_SAVE: Duration = Duration::from_mins(10);
/// The age from which the files of an unfinished snapshot are left over: a snapshot is made in seconds.
pub(crate) const SNAPSHOT_LEFT: Duration = Duration::from_mins(30);
/// How long a guest may take to let a NIC or a disk go that is detached.
pub(crate) const DEVICE_LET_GO: Duration = Duration::from_secs(30);
/// The pauses before a question to the helper is sent again, because frames may be lost. The guest does what is asked
/// only once.
pub(crate) const IDENTITY_ASK: Backoff = Backoff::from_millis(250, 2_000);
/// How long the helper waits for the next question after its work is done: longer than the pauses of
/// [`IDENTITY_ASK`].
pub(crate) const HELPER_REPORT: Duration = Duration::from_secs(5);
/// How long a start waits for a VMM that still has the VM's disk: the VMM of a killed holder is killed, too, and
/// the kernel then frees the guest's memory.
pub(crate) const VMM_EXIT: Duration = Duration::from_secs(10);
/// The pauses between looks at whether a disk is free.
pub(crate) const DISK_LOCK_POLL: Backoff = Backoff::from_millis(1, 200);
/// How long Virtualization.framework may take for a call. At a VMM's first start macOS also checks its signature.
pub(crate) const VZ_ANSWER: Duration = Duration::from_mins(1);
/// How long Virtualization.framework may take to cut a VM's power.
pub(crate) const VZ_STOP: Duration = Duration::from_secs(10);
/// How long Virtualization.framework may take to save or restore a VM, and to get an answer from a slow disk.
pub(crate) const VZ_DISK: Duration = Duration::from_mins(3);
/// How long after a VMM's sockets have closed its exit and the end of its output may arrive.
pub(crate) const VMM_EXIT_TOLD: Duration = Duration::from_secs(1);
/// How long the guest's program may take to exit after the end of its archive. An emulated guest under load is slow.
pub(crate) const COPY_END: Duration = Duration::from_secs(if cfg!(test) { 5 } else { 30 });
/// The pauses between checks of a condition from outside of the guest.
pub(crate) const CONDITION_POLL: Backoff = Backoff::from_millis(20, 500);
/// How long a connection to a guest's port may take. ARP gives up on an absent guest after about 3 s; a filtered port
/// takes longer.
pub(crate) const GUEST_CONNECT: Duration = Duration::from_secs(10);
/// The pause when file descriptors have run out: the pending connection stays in the queue until some are closed.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long a connection from a guest to a destination outside may be silent before its ends are probed. An end that
/// vanished without closing, such as a guest that was reset, is detected after some minutes: a guest may be paused or
/// cut off for less than that.
pub(crate) const EGRESS_PROBE_AFTER: Duration = Duration::from_mins(2);
/// The pause between these probes.
pub(crate) const EGRESS_PROBE_EACH: Duration = Duration::from_secs(30);
/// A frame that waits to be overtaken is sent after this long if no other frame comes.
pub(crate) const LINK_OVERTAKEN_WITHIN: Duration = Duration::from_millis(100);
/// The longest fault plan. A longer one is taken for a mistake.
pub(crate) const FAULT_PLAN_SPAN_MAX: Duration = Duration::from_hours(7 * 24);
