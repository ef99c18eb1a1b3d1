//! Embeds the shell scripts and Python programs that fleetbox runs inside guests, with a constant for each.
//!
//! A program is sent along with the command that starts it, or with the VM's boot configuration, so an image needs
//! nothing installed. The sources are in the crate's `guest/` directory, whose README describes each one. The modules
//! here group them by purpose, and `ssh::command::programs` starts them.
//!
//! An installed package would need a writable place, which tests take away on purpose by filling or breaking disks.

mod program;

pub(crate) use self::program::{CACHE_DIR, PythonProgram, Script, digest};

/// The text of a file in `guest/`. These helpers are macros because `include_str!` and `concat!` need literals.
macro_rules! text {
    ($path:literal) => {
        include_str!(concat!("../../guest/", $path))
    };
}

/// Concatenates the files into one `Script`, which gets the path of the first. This is how scripts share code, since
/// the guest has no files that they could source.
macro_rules! script {
    ($first:literal $(, $more:literal)*) => {
        Script { path: $first, text: concat!(text!($first) $(, text!($more))*) }
    };
}

/// The text of `boot/mount.py`, preceded by a definition of its variable `KERNEL_FILES`: the shell functions that it
/// runs to set up custom kernel modules.
macro_rules! mount_text {
    () => {
        concat!(
            "KERNEL_FILES = r'''",
            text!("boot/kernel_files.sh"),
            text!("health/builds.sh"),
            "'''\n",
            text!("boot/mount.py")
        )
    };
}

/// Finds the guest's Python interpreter, and runs the code that it is given.
pub(crate) const PYTHON: Script = script!("python.sh");
/// Reads a Python program from standard input, and runs it.
const START: Script = script!("start.py");

/// The guest agent, a root process that runs commands without SSH.
pub(crate) mod agent {
    use super::Script;

    pub(crate) const BOOT_ENDED: Script = script!("agent/boot_ended.sh");
    pub(crate) const LAUNCH: Script = script!("agent/launch.sh");
    pub(crate) const LOCKOUT: Script = script!("agent/lockout.sh");
    pub(crate) const UNIT: Script = script!("agent/fleetbox-agent.service");
    pub(crate) const PACKAGE: [Script; 4] = [
        script!("agent/__init__.py"),
        script!("agent/commands.py"),
        script!("agent/link.py"),
        script!("agent/process.py"),
    ];

    /// A digest of the agent's code and of the scripts that start it. It is part of the cache key of the snapshot taken
    /// after a VM's first boot, because that snapshot contains a running agent.
    pub(crate) fn version() -> String {
        super::digest(&[&PACKAGE[..], &[LAUNCH, UNIT, super::identity::BOOT]].concat())
    }
}

/// Scripts that run during a boot. The `LEAN` ones belong to the fast boot that skips systemd and cloud-init.
pub(crate) mod boot {
    use super::Script;

    pub(crate) const BOOT_CACHE: Script = script!("boot/boot_cache.sh");
    pub(crate) const CERTIFICATES: Script = script!("boot/certificates.sh");
    pub(crate) const HOST_KEYS: Script = script!("boot/host_keys.sh");
    pub(crate) const LATE_ASLR: Script = script!("boot/late_aslr.sh");
    pub(crate) const LEAN: Script =
        script!("boot/lean.sh", "boot/kernel_files.sh", "health/builds.sh", "boot/log_crashes.sh");
    pub(crate) const LEAN_POWER: Script = script!("boot/lean_power.sh");
    pub(crate) const LOG_CRASHES: Script =
        script!("boot/log_crashes.sh", "boot/log_crashes_now.sh");
    pub(crate) const MACHINE_ID: Script = script!("boot/machine_id.sh");
    pub(crate) const MARK_REBOOTS: Script = script!("boot/mark_reboots.sh");
    pub(crate) const NIC_NAMES: Script = script!("boot/nic_names.sh");
    pub(crate) const NIC_NAME_POLICY: Script = script!("boot/nic_name_policy.sh");
    pub(crate) const NO_LLMNR: Script = script!("boot/no_llmnr.sh");
    pub(crate) const NO_TIME_WAIT: Script = script!("boot/no_time_wait.sh");
    pub(crate) const OWN_NAME: Script = script!("boot/own_name.sh");
    pub(crate) const ROUTE6: Script = script!("boot/route6.sh");
    pub(crate) const WATCH: Script = script!("boot/watch.sh");
    pub(crate) const MOUNT: Script = Script { path: "boot/mount.py", text: mount_text!() };
}

/// Scripts that the CLI crate runs.
pub(crate) mod cli {
    use super::Script;

    /// Finds what the guest has written to a shared path.
    pub const CHANGED_PATH: Script = script!("share/changed_path.sh");
    /// Starts a program in the mount namespace in which the host's shared files appear.
    pub const ENTER_NAMESPACE: Script = script!("share/enter.sh");
    /// Looks for new snapshot files that the testing crate `insta` has written.
    pub const FIND_PROPOSALS: Script = script!("runner/find_proposals.sh");
    /// Makes a file readable for `runner --collect`.
    pub const COLLECT_FILE: Script = script!("runner/collect_file.sh");
    /// The setup of the crash test in `doctor --full`.
    pub const DOCTOR_SERVICE: Script = script!("doctor/service.sh");
    /// Creates the directories of a test binary.
    pub const MAKE_DIRECTORIES: Script = script!("runner/make_directories.sh");
    /// Lets another user reopen a command's standard streams.
    pub const SHARE_STREAMS: Script = script!("commands/share_streams.sh");
}

/// The helper that runs a fault test's servers and clients in each member of its cluster.
pub(crate) mod cluster {
    use super::{PythonProgram, Script};

    pub(crate) const CLIENT: Script = script!("cluster/client.sh");
    pub(crate) const IN_CONTAINER: Script = script!("cluster/in_container.sh");
    pub(crate) const KEEP_NEIGHBOURS: Script = script!("cluster/keep_neighbours.sh");
    pub(crate) const AGENT: PythonProgram = PythonProgram {
        main: script!("cluster/agent.py"),
        modules: &[
            script!("cluster/__init__.py"),
            script!("cluster/client.py"),
            script!("cluster/container.py"),
            script!("cluster/events.py"),
            script!("cluster/exits.py"),
            script!("cluster/family.py"),
            script!("cluster/line_client.py"),
            script!("cluster/login.py"),
            script!("cluster/observer.py"),
            script!("cluster/parking.py"),
            script!("cluster/processes.py"),
            script!("cluster/server.py"),
            script!("cluster/supervisor.py"),
            script!("cluster/units.py"),
            super::handover::MODULE,
        ],
    };
}

/// Scripts around a user's command. They detect a stale login, report signals, and end the command's processes.
pub(crate) mod commands {
    use super::Script;

    pub(crate) const LOGIN_CHECK: Script = script!("commands/login_check.sh");
    pub(crate) const PARENT: Script = script!("commands/parent.sh");
    pub(crate) const SIGNAL: Script = script!("commands/signal.sh");
}

pub(crate) mod container {
    use super::{PythonProgram, Script};

    pub(crate) const CONTROL: Script = script!("container/control.sh");
    pub(crate) const HIDE_DAEMONS: Script = script!("container/hide_daemons.py");
    pub(crate) const IN_CONTAINER: Script = script!("container/in-container.sh");
    pub(crate) const RESOLVER: Script = script!("container/resolver.py");
    pub(crate) const UNIT: Script = script!("container/container.service");
    pub(crate) const RECEIVE_LAYERS: PythonProgram =
        PythonProgram { main: script!("container/receive_layers.py"), modules: &[] };
    pub(crate) const SEED_VOLUMES: PythonProgram =
        PythonProgram { main: script!("container/seed_volumes.py"), modules: &[] };
}

pub(crate) mod copy {
    use super::Script;

    pub(crate) const RECEIVE: Script = script!("copy/receive.sh");
    pub(crate) const RECEIVE_EXACTLY: Script = script!("copy/exact.sh", "copy/receive.sh");
    pub(crate) const SEND: Script = script!("copy/send.sh");
}

/// The guest's side of a crash test, which checks the disk contents that a power cut could leave.
pub(crate) mod crash {
    use super::{PythonProgram, Script};

    pub(crate) const COMMAND: Script = script!("crash/command.sh");
    pub(crate) const WORKLOAD: Script = script!("crash/mark.sh", "crash/command.sh");
    pub(crate) const AGENT: PythonProgram = PythonProgram {
        main: script!("crash/agent.py"),
        modules: &[
            script!("crash/__init__.py"),
            script!("crash/channel.py"),
            script!("crash/commits.py"),
            script!("crash/disk.py"),
            script!("crash/ext4.py"),
            script!("crash/fault_run.py"),
            script!("crash/files.py"),
            script!("crash/holds.py"),
            script!("crash/layout.py"),
            script!("crash/leftovers.py"),
            script!("crash/log_reads.py"),
            script!("crash/mappings.py"),
            script!("crash/marks.py"),
            script!("crash/perf.py"),
            script!("crash/recorder.py"),
            script!("crash/restart.py"),
            script!("crash/start_limits.py"),
            script!("crash/system.py"),
            script!("crash/watch.py"),
            script!("crash/writeback.py"),
            script!("crash/mark.sh"),
            super::handover::MODULE,
        ],
    };
}

/// Programs that set the clock, fill the disk, or corrupt a stored file.
pub(crate) mod faults {
    use super::{PythonProgram, Script};

    pub(crate) const BEFORE_JUMP: Script = script!("faults/before_jump.sh");
    pub(crate) const CATCH_UP: Script = script!("faults/catch_up.sh");
    pub(crate) const FILL_DISK: Script = script!("faults/fill_disk.sh");
    pub(crate) const CLOCK: PythonProgram =
        PythonProgram { main: script!("faults/clock.py"), modules: &[] };
    pub(crate) const DAMAGE: PythonProgram = PythonProgram {
        main: script!("damage/main.py"),
        modules: &[
            script!("damage/__init__.py"),
            script!("damage/files.py"),
            script!("damage/history.py"),
            script!("damage/storage.py"),
        ],
    };
}

/// Lets a program that was running when its VM was saved reconnect to the host in each restored copy.
pub(crate) mod handover {
    use super::Script;

    pub(crate) const CALL: Script = script!("handover/call.sh");
    pub(super) const MODULE: Script = script!("handover/__init__.py");
}

/// Scripts that read the guest's logs and kernel state, to find problems such as a crashed process.
pub(crate) mod health {
    use super::Script;

    pub(crate) const JOURNAL: Script = script!(
        "health/journal.sh",
        "health/kmsg.sh",
        "health/builds.sh",
        "health/kernel_state.sh"
    );
    pub(crate) const KERNEL_STATE: Script =
        script!("health/kmsg.sh", "health/builds.sh", "health/kernel_state.sh");
    pub(crate) const PROGRAM_STACKS: Script = script!("runner/program_stacks.sh");
    pub(crate) const BLOCKED_TASKS: Script = script!("health/blocked_tasks.sh");
    pub(crate) const KERNEL_LOG: Script = script!("health/kernel_log.sh");
    /// Notes where the guest's logs end now. Its main file comes last, so the path is set explicitly.
    pub(crate) const MARK: Script = Script {
        path: "health/mark.sh",
        ..script!("health/saved_mark.sh", "health/kmsg.sh", "health/mark.sh")
    };
    pub(crate) const WITHOUT_ASLR: Script = script!("health/without_aslr.sh");
}

/// Updates a disk that still has another VM's name, keys or addresses.
pub(crate) mod identity {
    use super::Script;

    pub(crate) const BOOT: Script = script!("identity/boot.sh");
    pub(crate) const DISK: Script = script!("identity/disk.py");
    pub(crate) const INSTALL: Script = script!("identity/install.sh");
    pub(crate) const UNIT: Script = script!("identity/fleetbox-identity.service");
}

pub(crate) mod packages {
    use super::Script;

    pub(crate) const APT: Script = script!("packages/apt.sh");
    pub(crate) const INSTALL: Script = script!("packages/install.sh");
    pub(crate) const WRAP_APT: Script = script!("packages/wrap_apt.sh");
}

/// The checks that run before a VM's start returns.
pub(crate) mod ready {
    use super::Script;

    pub(crate) const DROPPED_KEYS: Script = script!("ready/dropped_keys.py");
    pub(crate) const MOUNTS: Script = script!("ready/mounts.sh");
    pub(crate) const SETTLE: Script = script!("ready/settle.sh");
    pub(crate) const USER_DATA: Script = script!("ready/user_data.sh");
}

/// Scripts that run between the build steps of an image. They remove and restore the VM's identity, and detect a new
/// kernel.
pub(crate) mod recipe {
    use super::Script;

    pub(crate) const BOOT_FILES: Script = script!("recipe/boot_files.sh");
    pub(crate) const FORGET: Script = script!("recipe/forget.sh");
    pub(crate) const REMEMBER: Script = script!("recipe/remember.sh");
}

/// Makes host files appear in the guest, by relaying FUSE requests to the CLI.
pub(crate) mod share {
    use super::{PythonProgram, Script};

    pub(crate) const RELAY: PythonProgram = PythonProgram {
        main: script!("share/main.py"),
        modules: &[
            script!("share/__init__.py"),
            script!("share/mounts.py"),
            script!("share/namespace.py"),
            script!("share/plan.py"),
            script!("share/relay.py"),
        ],
    };
}

pub(crate) mod snapshot {
    use super::{PythonProgram, Script};

    /// Gives a VM that is restored from a snapshot its own name, keys, addresses and time. Such a VM does not boot, so
    /// the helper includes the boot's code for mounting fixtures (copies of host directories) and for updating the
    /// identity on the disk.
    pub(crate) const HELPER: PythonProgram = PythonProgram {
        main: Script {
            path: "snapshot/helper.py",
            text: concat!(mount_text!(), text!("identity/disk.py"), text!("snapshot/helper.py")),
        },
        modules: &[],
    };
}

pub(crate) mod wait {
    use super::Script;

    pub(crate) const BOOT: Script = script!("wait/boot.sh");
    pub(crate) const JOURNAL: Script = script!("wait/journal.sh", "wait/loop.sh");
    pub(crate) const PATH: Script = script!("wait/path.sh", "wait/loop.sh");
    pub(crate) const UNIT: Script = script!("wait/unit.sh", "wait/loop.sh");
}
