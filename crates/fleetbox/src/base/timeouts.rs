//! Owns every duration that decides something: what each is for, and which of them a user can set. It must not wait.
//!
//! | a user sets | by | instead of |
//! |---|---|---|
//! | how long a guest may take to come up | [`VmBuilder::timeout`](crate::VmBuilder::timeout), `--timeout`, `FLEETBOX_IP_WAIT_TIMEOUT` | `BOOT`, `BOOT_EMULATED` |
//! | how long a guest may take to shut down | [`Vm::stop_within`](crate::Vm::stop_within), `down --grace` | `STOP_GRACE` |
//! | how long a command in a guest may take | [`Command::timeout`](crate::Command::timeout) | no limit |
//! | how long a guest may stand still before its connections are given up | `FLEETBOX_GUEST_SILENCE` | `GUEST_SILENCE` |
//! | how long a copy from a guest may take | [`CopyLimits`](crate::CopyLimits), `cp --timeout` | `COPY`, `COPY_SILENCE` |
//! | how long a condition is waited for | [`Wait::within`](crate::wait::Wait::within) | `CONDITION` |
//! | how long the body of a test may take | [`Test::timeout`](crate::testing::Test::timeout), `timeout` in `#[fleetbox::test]`, `FLEETBOX_TEST_TIMEOUT` | no limit |
//!
//! A [`Backoff`] is the pauses between two attempts: the first one and the longest one.

use std::time::Duration;

use crate::base::backoff::Backoff;

// Boots and restores.

/// How long a guest on a working KVM may take from its start to its first login. Progress on its console extends
/// this time, the next one and [`REBOOT`] (`diagnose/timeout.rs`).
pub(crate) const BOOT: Duration = Duration::from_mins(3);
/// The same for a guest that is emulated, or whose host is a virtual machine itself. It is generous because several
/// such guests may boot side by side on a laptop.
pub(crate) const BOOT_EMULATED: Duration = Duration::from_mins(10);
/// How long the console of a guest on KVM may stay empty before the KVM is taken for broken: a kernel writes its first
/// line well within a second.
pub(crate) const BOOT_SILENCE: Duration = Duration::from_secs(10);
/// The same on nested KVM, where the kernel unpacks itself first, as fast as the outer machine allows. This is a
/// generous guess, not yet measured.
pub(crate) const BOOT_SILENCE_NESTED: Duration = Duration::from_mins(3);
/// How long one attempt to log in may take during a boot. An emulated login takes seconds; this only bounds a guest
/// that accepts and then hangs.
pub(crate) const BOOT_LOGIN: Duration = Duration::from_mins(1);
/// The pauses between attempts to log in, and between looks at the console, during a boot.
pub(crate) const READY_POLL: Backoff = Backoff::from_millis(20, 250);
/// How long the console is read on after a line that shows that the boot has failed: a kernel writes more lines after
/// the one that announces its end.
pub(crate) const BOOT_LAST_WORDS: Duration = Duration::from_millis(500);
/// A guest whose boot is over and whose console is silent for this long is given up if it still refuses logins. Under
/// emulation on a busy host, sshd may take some seconds to start.
pub(crate) const BOOT_REST: Duration = Duration::from_secs(30);
/// The same, if it is plain that no login can succeed: cloud-init has not run, or sshd refuses the user.
pub(crate) const BOOT_REST_REFUSED: Duration = Duration::from_secs(10);
/// The last refused login counts only up to this age: tries that follow one another are closer together.
pub(crate) const BOOT_REFUSAL_AGE_MAX: Duration = Duration::from_secs(10);
/// How long a guest may take to tell whether its fixtures are mounted. An emulated guest answers in a second; this only
/// bounds a guest that hangs.
pub(crate) const FIXTURE_LOOK: Duration = Duration::from_mins(3);
/// How long after its first login a guest may take to mount its fixtures. They are mounted before anyone can log in,
/// unless the image runs cloud-init later.
pub(crate) const FIXTURE_MOUNT: Duration = Duration::from_secs(30);
/// The pauses between these questions.
pub(crate) const FIXTURE_POLL: Backoff = Backoff::from_millis(20, 250);
/// The pause between a guest's looks for the result of its user data.
pub(crate) const USER_DATA_LOOK: Duration = Duration::from_millis(250);
/// How long a guest may take to show a disk that was attached, and the pause between its looks.
pub(crate) const DISK_APPEARS: Duration = Duration::from_mins(1);
pub(crate) const DISK_LOOK: Duration = Duration::from_millis(50);
/// How long a console is read for an expected text, unless the caller sets a limit.
pub(crate) const CONSOLE_EXPECT: Duration = Duration::from_mins(2);
/// The pauses between looks at a console that is read. A person who types notices longer ones.
pub(crate) const CONSOLE_POLL: Backoff = Backoff::from_millis(2, 30);
/// How often the reader of a silent console asks whether the machine still runs.
pub(crate) const CONSOLE_ALIVE: Duration = Duration::from_secs(1);
/// How long input may wait for room, if the guest does not read its console.
pub(crate) const CONSOLE_INPUT: Duration = Duration::from_secs(20);
/// How long a golden machine may take from its first login until it is idle. A booted system settles in a minute even
/// under emulation. A system that does not settle is saved as it is.
pub(crate) const GOLDEN_SETTLE: Duration = Duration::from_mins(5);
/// How long it may be busy after the end of its boot, and the pause between looks at that.
pub(crate) const GOLDEN_BUSY: Duration = Duration::from_secs(15);
pub(crate) const GOLDEN_LOOK: Duration = Duration::from_millis(500);
/// The pauses between looks at whether there is memory for a machine that waits for it.
pub(crate) const ADMISSION_POLL: Backoff = Backoff::from_millis(20, 500);
/// How long a guest's systemd may take to tell the times of its boot.
pub(crate) const BOOT_REPORT_ANSWER: Duration = Duration::from_secs(30);
/// How long the machine that an image is built in may take from its first login to the end of its boot. A system that
/// has not finished by then is used as it is.
pub(crate) const DERIVE_SETTLE: Duration = Duration::from_mins(5);
/// How long a guest may take to shut down if its layer cannot be taken while it runs.
pub(crate) const DERIVE_STOP_GRACE: Duration = Duration::from_mins(2);

// Stopping and power.

/// How long a guest may take to shut down by itself: systemd stops most services well within this.
pub(crate) const STOP_GRACE: Duration = Duration::from_mins(1);
/// How long the guest may take to read or to set its clock around a pause.
pub(crate) const CLOCK_ANSWER: Duration = Duration::from_secs(30);
/// A step of a fault plan that begins so long after its time is reported as late.
pub(crate) const PLAN_LATE: Duration = Duration::from_secs(1);
/// How long a guest may take from the request to reboot to its next login.
pub(crate) const REBOOT: Duration = Duration::from_mins(10);
/// How long the console may be silent between a kernel's last line and the next boot. An emulated firmware takes some seconds.
pub(crate) const RESTART_SILENCE: Duration = Duration::from_secs(90);
/// The pauses between looks at whether a guest has rebooted.
pub(crate) const REBOOT_POLL: Backoff = Backoff::from_millis(100, 1_000);
/// How long a guest may ignore the power button before it is pressed again: a guest early in its boot does not hear it.
pub(crate) const POWER_BUTTON_AGAIN: Duration = Duration::from_secs(3);
/// How long the set-up of tests may take, unless they set a limit.
pub(crate) const SETUP: Duration = Duration::from_mins(30);
/// How long the snapshot of a set-up stays after its last use.
pub(crate) const SETUP_LEFT: Duration = Duration::from_hours(7 * 24);
/// How long the start of a test's machines is silent, unless it has work that is known to be long.
pub(crate) const TEST_SILENT: Duration = Duration::from_secs(15);
/// The pause between looks at that start, and between equal lines about it where there is no terminal.
pub(crate) const TEST_PROGRESS_TICK: Duration = Duration::from_millis(100);
pub(crate) const TEST_PROGRESS_REPEAT: Duration = Duration::from_secs(30);
/// The pauses between looks at whether a test may leave its breakpoint.
pub(crate) const BREAKPOINT_POLL: Backoff = Backoff::from_millis(10, 200);
/// How long the files of a program may take to come back from a guest.
pub(crate) const COLLECT: Duration = Duration::from_mins(10);
/// How long the body of a test may take to yield after it was cancelled.
pub(crate) const TEST_BODY_YIELD: Duration = Duration::from_secs(10);
/// How long the removal of a test's VMs may take: each is a kill and the removal of a directory.
pub(crate) const TEST_DESTROY: Duration = Duration::from_mins(1);

// The holder and its callers.

/// How long a new holder may take to answer. Namespaces and network take some 20 ms; the rest is for a busy machine.
pub(crate) const HOLDER_HANDSHAKE: Duration = Duration::from_mins(2);
/// How long a holder without machines may take to exit: usually it takes well under a second.
pub(crate) const HOLDER_END: Duration = Duration::from_secs(5);
/// How long a lock is waited for before the user is told: most have it for an instant.
pub(crate) const LOCK_SILENCE: Duration = Duration::from_millis(200);
/// How long a new holder waits for its token, which can be read at once: it is written before the holder is started.
pub(crate) const HOLDER_TOKEN: Duration = Duration::from_secs(5);
/// How long a new holder waits for the lock of the holder before it: the warden of a holder that just exited may still
/// be cleaning up.
pub(crate) const HOLDER_LOCK: Duration = Duration::from_mins(1);
/// How long a peer that has connected to the holder may take to send its request. Then it is dropped.
pub(crate) const HOLDER_REQUEST: Duration = Duration::from_secs(10);
/// How long a dead child of the holder may stay a zombie before the holder reaps it as an orphan that pid 1 inherited:
/// tokio reaps its own children at once.
pub(crate) const HOLDER_ORPHAN: Duration = Duration::from_secs(1);
/// How long a holder waits before it exits, so that replies on their way arrive.
pub(crate) const HOLDER_FAREWELL: Duration = Duration::from_millis(200);
/// The pause between looks at the size of consoles and logs: a serial line at full speed writes less than their bound
/// in this time.
pub(crate) const GROWTH_LOOK: Duration = Duration::from_secs(5);
/// How long it may take until the holder knows that a machine has ended.
pub(crate) const GONE: Duration = Duration::from_secs(1);
/// The pauses between looks at whether it knows.
pub(crate) const GONE_POLL: Backoff = Backoff::from_millis(2, 250);
/// How long a holder may take to reply. It does no slow work before it answers, except for booting, saving, stopping
/// and connecting, which have limits of their own.
pub(crate) const HOLDER_REPLY: Duration = Duration::from_secs(30);
/// How long a holder may take to start a monitor and, for a restored guest, to give it its identity. Each step has a
/// limit of its own in the holder, whose error says more.
pub(crate) const HOLDER_BOOT: Duration = Duration::from_mins(5);
/// How long a holder may take to save machines: it reads and writes all of their memory.
pub(crate) const HOLDER_SAVE: Duration = Duration::from_mins(10);
/// The age from which the files of a probe of the host are left over: a probe takes well under a second.
pub(crate) const PROBE_LEFT: Duration = Duration::from_mins(1);

// Snapshots and clocks.

/// How long a restored guest may take to change its identity. An emulated guest takes some 20 ms; the rest is for a
/// busy host.
pub(crate) const IDENTITY_TAKEN: Duration = Duration::from_mins(3);
/// How long the helper in a guest may take to confirm that it need not wait any longer. A guest whose helper does not
/// confirm this is not waiting.
pub(crate) const IDENTITY_KEPT: Duration = Duration::from_secs(20);
/// How far a restored guest's clock may be from the host's.
pub(crate) const CLOCK_OFF_MAX: Duration = Duration::from_millis(25);
/// The age from which the files of an unfinished snapshot are left over: a snapshot is made in seconds.
pub(crate) const SNAPSHOT_LEFT: Duration = Duration::from_mins(30);
/// How long after a lost connection the end of its machine may be told.
pub(crate) const END_TOLD: Duration = Duration::from_secs(1);
/// How long a guest may take to let a network card or a disk go that is detached.
pub(crate) const DEVICE_LET_GO: Duration = Duration::from_secs(30);
/// After a golden machine could not be saved or restored, starts with its key boot cold for this long.
pub(crate) const GOLDEN_GIVEN_UP: Duration = Duration::from_hours(24);
/// How long a golden machine that only another release of fleetbox can use stays after its last use.
pub(crate) const FOREIGN_GOLDEN_LEFT: Duration = Duration::from_hours(7 * 24);
/// The pauses before a question to the helper is sent again, because frames may be lost. The guest does what is asked
/// only once.
pub(crate) const IDENTITY_ASK: Backoff = Backoff::from_millis(250, 2_000);
/// How long the helper in a saved guest waits for its holder. After that the guest is the one that was saved, and its
/// holder is gone.
pub(crate) const HELPER_PATIENCE: Duration = Duration::from_mins(15);
/// How long sshd may take to restart with a new host key.
pub(crate) const HELPER_SSHD: Duration = Duration::from_secs(10);
/// How long the helper waits for a restored guest to be idle before it tidies up. Some guests are never idle.
pub(crate) const HELPER_TIDY: Duration = Duration::from_secs(10);
/// How long the guest's journal daemon may take to answer earlier callers, and then to restart.
pub(crate) const HELPER_JOURNAL_ANSWER: Duration = Duration::from_secs(2);
pub(crate) const HELPER_JOURNAL: Duration = Duration::from_secs(3);
/// How long the helper waits for the next question after its work is done: longer than the pauses of
/// [`IDENTITY_ASK`].
pub(crate) const HELPER_REPORT: Duration = Duration::from_secs(5);
/// How long a holder waits for the end of a helper's work. A busy guest takes most of it to start its timers.
pub(crate) const HELPER_DONE: Duration = Duration::from_mins(3);

// Monitors.

/// How long QEMU may take to send its greeting: under emulation on a busy host it has much to map.
pub(crate) const QEMU_GREETING: Duration = Duration::from_secs(30);
/// How long QEMU may take to answer a command: its main loop answers at once unless it hangs.
pub(crate) const QEMU_ANSWER: Duration = Duration::from_secs(20);
/// How long a guest's memory is saved while the guest runs. A guest that writes faster than the memory can be saved is
/// then paused.
pub(crate) const QEMU_LIVE_SAVE: Duration = Duration::from_secs(20);
/// How long a guest may stand still for the last part of its memory, as QEMU estimates it.
pub(crate) const QEMU_STILL: Duration = Duration::from_millis(100);
/// How long saving the memory of a paused guest may take: enough for a few gigabytes on a slow host.
pub(crate) const QEMU_STILL_SAVE: Duration = Duration::from_mins(3);
/// How long saving or loading the device state of a machine may take: it takes some 10 ms, and the rest is for a busy
/// host.
pub(crate) const QEMU_RESTORE: Duration = Duration::from_secs(30);
/// How long a start waits for the machine that had the durable disk before: that machine has at most a full cache to
/// write.
pub(crate) const DURABLE_LOCK: Duration = Duration::from_secs(20);
/// How long a start waits for a monitor that still has the VM's disk: the monitor of a killed holder is killed, too, and
/// the kernel then frees the guest's memory.
pub(crate) const MONITOR_EXIT: Duration = Duration::from_secs(10);
/// The pauses between looks at whether a disk is free.
pub(crate) const DISK_LOCK_POLL: Backoff = Backoff::from_millis(1, 200);
/// How soon the switch tries again to send to a monitor that has not read its frames, where no event tells that.
pub(crate) const FULL_PORT_RETRY: Duration = Duration::from_millis(5);
/// How long Virtualization.framework may take for a call. At a monitor's first start macOS also checks its signature.
pub(crate) const VZ_ANSWER: Duration = Duration::from_mins(1);
/// How long Virtualization.framework may take to cut a machine's power.
pub(crate) const VZ_STOP: Duration = Duration::from_secs(10);
/// How long Virtualization.framework may take to save or restore a machine, and to get an answer from a slow disk.
pub(crate) const VZ_DISK: Duration = Duration::from_mins(3);
/// How long cloud-hypervisor may take until the guest's first instruction: it has memory to map.
pub(crate) const CLOUD_HYPERVISOR_BOOTED: Duration = Duration::from_secs(30);
/// How long cloud-hypervisor may take to answer: it answers at once unless it hangs, but a pause waits for outstanding
/// disk requests.
pub(crate) const CLOUD_HYPERVISOR_ANSWER: Duration = Duration::from_secs(20);
/// How long cloud-hypervisor may take to save a machine: enough for a few gigabytes on a slow host.
pub(crate) const CLOUD_HYPERVISOR_SAVE: Duration = Duration::from_mins(3);
/// How long a probe of KVM may take: long enough for a busy host. A dead KVM never returns at all.
pub(crate) const KVM_PROBE: Duration = Duration::from_secs(2);
/// How long after a monitor's sockets have closed its exit and the end of its output may arrive.
pub(crate) const MONITOR_EXIT_TOLD: Duration = Duration::from_secs(1);
/// How long a monitor may take to print its version. It does that at once, but a file that is not a monitor may do
/// anything.
pub(crate) const MONITOR_VERSION: Duration = Duration::from_secs(10);
/// The pauses before a program that was just written is run again. Running it fails with "text file busy" until every
/// child that inherited the descriptor has closed it.
pub(crate) const MONITOR_BUSY_POLL: Backoff = Backoff::from_millis(5, 1_000);
/// How long a monitor that ends may outlive the server of one of its devices.
pub(crate) const MONITOR_AFTER_SERVER: Duration = Duration::from_secs(10);
/// After a failed fetch of a monitor that QEMU can replace, no start tries to fetch it again for this long.
pub(crate) const MONITOR_FETCH_GIVEN_UP: Duration = Duration::from_hours(1);

// SSH: connections, commands, copies.

/// How long a connection and a login may take outside of a boot: an emulated guest takes seconds.
pub(crate) const SSH_CONNECT: Duration = Duration::from_mins(2);
/// How long a guest may stay silent before its connections are considered lost. A guest that swaps, or whose host is
/// busy, stands still for a minute and goes on. The end of a machine is noticed at once in another way.
pub(crate) const GUEST_SILENCE: Duration = Duration::from_mins(5);
/// How long the processes of a command may take to end after `TERM`, and then after `KILL`.
pub(crate) const COMMAND_SIGNAL: Duration = Duration::from_secs(2);
/// How long a command that has just begun may take until its processes can be found.
pub(crate) const COMMAND_BEGIN: Duration = Duration::from_millis(500);
/// How long the script that ends a command may take in all: an emulated guest is slow to list processes.
pub(crate) const COMMAND_END: Duration = Duration::from_secs(30);
/// How long the channel of that script may take to close if the guest took longer.
pub(crate) const COMMAND_END_CLOSE: Duration = Duration::from_secs(3);
/// How long a channel may stay open after its command was killed.
pub(crate) const COMMAND_CLOSE: Duration = Duration::from_secs(3);
/// How long a copy from a guest may take.
pub(crate) const COPY: Duration = Duration::from_hours(1);
/// How long a guest may send nothing during such a copy.
pub(crate) const COPY_SILENCE: Duration = Duration::from_mins(2);
/// How long the guest's program may take to exit after the end of its archive. An emulated guest under load is slow.
pub(crate) const COPY_END: Duration = Duration::from_secs(if cfg!(test) { 5 } else { 30 });

// Waits and questions to guests.

/// How long a condition is waited for by default.
pub(crate) const CONDITION: Duration = Duration::from_mins(2);
/// The pauses between checks of a condition from outside of the guest.
pub(crate) const CONDITION_POLL: Backoff = Backoff::from_millis(20, 500);
/// The pauses between checks inside of the guest, in seconds, as sleep(1) takes them. The first script ends soon, so
/// that something is known soon. All further scripts take about five seconds.
pub(crate) const CONDITION_GUEST_FIRST_PAUSES: &str = "0.02 0.05 0.1 0.2";
pub(crate) const CONDITION_GUEST_PAUSES: &str =
    "0.2 0.2 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3 0.3";
/// How long only the new lines of a journal are read, before all of it is read again. The time doubles with each round.
pub(crate) const CONDITION_JOURNAL_AGAIN: Duration = Duration::from_secs(3);
/// How long an HTTP server may take to answer before it is asked again.
pub(crate) const CONDITION_HTTP_ANSWER: Duration = Duration::from_secs(10);
/// How long a script may take beyond its own pauses, on a slow guest.
pub(crate) const CONDITION_GUEST_ANSWER: Duration = Duration::from_mins(3);
/// How long a guest may take to answer questions about its health. A healthy emulated guest answers in a second or two;
/// a guest whose journal is flooded takes longer.
pub(crate) const HEALTH_ANSWER: Duration = Duration::from_mins(5);
/// How long a guest may take to answer each question for a bundle. Emulated guests answer in a few seconds; a dead
/// guest must not delay the others.
pub(crate) const BUNDLE_ANSWER: Duration = Duration::from_secs(30);

// The network.

/// How long a connection to a guest's port may take. ARP gives up on an absent guest after about 3 s; a filtered port
/// takes longer.
pub(crate) const GUEST_CONNECT: Duration = Duration::from_secs(10);
/// How long a port that was refused over IPv4 may take to answer over IPv6.
pub(crate) const GUEST_CONNECT_IPV6: Duration = Duration::from_secs(1);
/// How long the kernel asks for the MAC address of a guest, and the pause between two requests. By default there is one
/// request a second. A guest is dialled while it boots, and each dial waits for the next request after the guest has
/// come up.
pub(crate) const GUEST_ARP: Duration = Duration::from_secs(3);
pub(crate) const GUEST_ARP_EACH: Duration = Duration::from_millis(100);
/// How long a connection to a guest may be silent before the guest is probed.
pub(crate) const GUEST_PROBE_AFTER: Duration = Duration::from_secs(10);
/// The pause between these probes.
pub(crate) const GUEST_PROBE_EACH: Duration = Duration::from_secs(5);
/// How long a guest may leave probes and data unanswered before the connection is considered lost.
pub(crate) const GUEST_DEAD_MS: u32 = 30_000;
/// How long a connection from a guest to a destination outside may take.
pub(crate) const EGRESS_DIAL: Duration = Duration::from_secs(20);
/// How long a direct connection to the outside may take on a host that also has a proxy.
pub(crate) const EGRESS_DIRECT: Duration = Duration::from_secs(4);
/// The pause when file descriptors have run out: the pending connection stays in the queue until some are closed.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long a connection from a guest to a destination outside may be silent before its ends are probed. An end that
/// vanished without closing, such as a guest that was reset, is detected after some minutes: a guest may be paused or
/// cut off for less than that.
pub(crate) const EGRESS_PROBE_AFTER: Duration = Duration::from_mins(2);
/// The pause between these probes.
pub(crate) const EGRESS_PROBE_EACH: Duration = Duration::from_secs(30);
/// A guest that connects and then sends no query, or does not read the answer, is disconnected after this long.
pub(crate) const DNS_GUEST: Duration = Duration::from_secs(5);
/// How long each name server of the host may take to answer, as in resolv.conf(5).
pub(crate) const DNS_UPSTREAM: Duration = Duration::from_secs(5);
/// How long a guest may at least connect to an address that a name resolved to: it tries one address after the other,
/// but some records expire after a second.
pub(crate) const DNS_HOLDS_MIN: Duration = Duration::from_mins(1);
/// How long it may do so at most, whatever the record says.
pub(crate) const DNS_HOLDS_MAX: Duration = Duration::from_hours(24);
/// The longest time a frame waits in the queue of a slow link: later frames are dropped, as a router drops them.
pub(crate) const LINK_BACKLOG_MAX: Duration = Duration::from_millis(200);
/// A frame that waits to be overtaken is sent after this long if no other frame comes.
pub(crate) const LINK_OVERTAKEN_WITHIN: Duration = Duration::from_millis(100);
/// The longest latency of an impaired link. A longer one is taken for a mistake.
pub(crate) const LINK_LATENCY_MAX: Duration = Duration::from_hours(1);
/// The length of a fault plan, and the average of its gaps and of its faults, unless the caller sets them.
pub(crate) const FAULT_PLAN_SPAN: Duration = Duration::from_mins(1);
pub(crate) const FAULT_PLAN_MEAN: Duration = Duration::from_secs(5);
/// The longest fault plan. A longer one is taken for a mistake.
pub(crate) const FAULT_PLAN_SPAN_MAX: Duration = Duration::from_hours(7 * 24);

// Images and downloads.

/// The pauses before the second and later tries. A transfer continues where it broke off, so a few tries suffice.
pub(crate) const DOWNLOAD_RETRIES: [Duration; 4] = [
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(3),
    Duration::from_secs(8),
];
/// How long finding a server's address may take, and then connecting to it.
pub(crate) const DOWNLOAD_CONNECT: Duration = Duration::from_secs(10);
/// How long extracting an image's kernel may take: a second or two, and more on a slow disk or a busy host.
pub(crate) const IMAGE_KERNEL: Duration = Duration::from_mins(5);
/// How long a server may send nothing.
pub(crate) const DOWNLOAD_STALL: Duration = Duration::from_secs(30);
/// The pause between reports of progress. People read them; more frequent reports would only cost time.
pub(crate) const DOWNLOAD_PROGRESS: Duration = Duration::from_millis(100);
/// How long mmdebstrap may take to remove its temporary root after it was asked to exit. Then it is killed.
pub(crate) const IMAGE_BUILD_CLEANUP: Duration = Duration::from_secs(15);

// The gateway's connections.

/// How long a guest's connection through the gateway may be silent before the guest is probed.
pub(crate) const FLOW_PROBE: Duration = Duration::from_mins(1);
/// How long a guest may acknowledge nothing before its connection gets congestion control. It is shorter than the second
/// after which smoltcp sends again.
pub(crate) const FLOW_STALL: Duration = Duration::from_millis(500);
/// How long the guest may be silent then. It may stand still for minutes, for example while its monitor is stopped.
pub(crate) const FLOW_SILENCE: Duration = Duration::from_mins(5);
/// An ended connection is dropped if its next timer is further away than this: that timer only waits for late packets.
pub(crate) const FLOW_LAST_ANSWER: Duration = Duration::from_secs(1);

// Guests' datagrams.

/// How long the rest of a packet may take that a guest sends in parts (RFC 791 and RFC 8200 allow 15 and 60 seconds).
pub(crate) const FRAGMENTS: Duration = Duration::from_secs(15);
/// How long a guest's datagrams to one place are remembered without an answer.
pub(crate) const DATAGRAMS_SILENT: Duration = Duration::from_secs(30);
/// How long a destination that refuses a guest's datagrams is remembered: after that, the next one is tried again.
pub(crate) const DATAGRAMS_REFUSED: Duration = Duration::from_secs(1);
/// How often the gateway looks whether a caller's socket for a guest still exists.
pub(crate) const DATAGRAMS_OF_HOST: Duration = Duration::from_mins(1);
/// How long a guest's datagrams to one place are remembered after an answer (RFC 4787, REQ-5).
pub(crate) const DATAGRAMS_ANSWERED: Duration = Duration::from_mins(2);
/// The pause after which the fake backend looks again whether all output of a command that has ended is sent.
#[cfg(feature = "unstable-fake")]
pub(crate) const FAKE_OUTPUT_POLL: Duration = Duration::from_millis(2);
