"""Makes a fork look as if it had restarted, for the duration of one check, and observes where that falls short.

A program may recover only if the boot ID has changed. The kernel's ID cannot be set, so a file with a new one is mounted
over it. A process that mounts a /proc of its own, as a container does, still gets the kernel's.
"""

import contextlib
import glob
import os
import re
import stat
from typing import Iterator

from . import channel, perf, watch
from .log_reads import LogReads
from .system import RUN_DIR, checked, libc, mounts, read, run

BOOT_ID = "/proc/sys/kernel/random/boot_id"
NEW_BOOT_ID = RUN_DIR + "/boot_id"
SPARE_PROC = RUN_DIR + "/proc"
# podman 5 keeps the boot ID in these files, and refuses to work if it differs from the current one.
PODMAN_ID_COPIES = ("/run/libpod/alive", "/run/user/*/libpod/tmp/alive")
MS_BIND = 0x1000
MNT_DETACH = 0x2

# A real restart empties these.
VOLATILE_DIRS = ("/run", "/dev/shm")
SYSTEM_DIRS = ("/run/fleetbox", "/run/log/", "/run/systemd/", "/run/udev/")
# Each login may create these.
SESSION_FILES = re.compile(r"/run/user/\d+/(systemd|bus|dbus-1|gnupg|pk-debconf-socket|snapd-session-agent\.socket)$")
VOLATILE_FILES_MAX = 20_000


class Restart:
    def __init__(self) -> None:
        self.real_id = read(BOOT_ID).strip()
        self.id_copies = [path for pattern in PODMAN_ID_COPIES for path in glob.glob(pattern)]
        self.current_id = self.real_id
        self.real_id_reads = RealIdReads()
        self.log_reads: "LogReads | None" = None

    def begin(self, restarts_journal: bool) -> None:
        if not os.path.ismount(SPARE_PROC):
            # A user namespace may only mount a new /proc if an existing one has nothing mounted over its files.
            os.makedirs(SPARE_PROC, exist_ok=True)
            checked(libc.mount(b"proc", SPARE_PROC.encode(), b"proc", 0, None))
        new_id = read("/proc/sys/kernel/random/uuid")
        with open(NEW_BOOT_ID, "w") as file:
            file.write(new_id)
        checked(libc.mount(NEW_BOOT_ID.encode(), BOOT_ID.encode(), None, MS_BIND, None))
        self.update_copies(new_id.strip())
        if restarts_journal and os.path.isdir("/run/systemd/system"):
            # journald labels entries with the ID that it has read at its start, and `journalctl -b` selects by the current one.
            run("systemctl", "restart", "systemd-journald.service")
        self.log_reads = self.log_reads or LogReads(lambda: channel.send("log_read", None))
        self.log_reads.watch()
        self.real_id_reads.reset()

    def end(self) -> "dict[str, object]":
        """Shows the kernel's boot ID again, by which the health check finds its place in the logs."""
        assert self.log_reads
        self.log_reads.stop()
        libc.umount2(BOOT_ID.encode(), MNT_DETACH)
        self.update_copies(self.real_id)
        return {"has_read_real_boot_id": self.real_id_reads.has_any()}

    def update_copies(self, boot_id: str) -> None:
        for path in self.id_copies:
            if contains_only(path, self.current_id):
                with open(path, "r+") as file:
                    file.write(boot_id)
        self.current_id = boot_id


class RealIdReads:
    """Counts the calls of the kernel function behind the boot ID. It also serves the random `uuid` beside it."""

    def __init__(self) -> None:
        self.counters: "list[int]" = []
        self.count_before = 0
        try:
            self.counters = [perf.count_calls("proc_do_uuid", cpu) for cpu in os.sched_getaffinity(0)]
        except OSError:
            self.counters = []

    def count(self) -> int:
        return sum(int.from_bytes(os.read(counter, 8), "little") for counter in self.counters)

    def reset(self) -> None:
        self.count_before = self.count()

    def has_any(self) -> "bool | None":
        """None if the kernel has no kprobes, or is locked down."""
        return self.count() > self.count_before if self.counters else None


def volatile_files() -> Iterator[str]:
    """What a real restart would remove, except for the files of systemd and fleetbox.

    A lock can also be a link, a socket or an empty directory. Any other directory is left out, because its time changes with
    each of the system's files in it.
    """
    in_memory = {mount.path for mount in mounts() if mount.file_system == "tmpfs"}
    other_mounts = {mount.path for mount in mounts()} - in_memory
    pending = list(VOLATILE_DIRS)
    for _ in range(VOLATILE_FILES_MAX):
        if not pending:
            return
        path = pending.pop()
        if path in other_mounts or (path + "/").startswith(SYSTEM_DIRS) or SESSION_FILES.match(path):
            continue
        with contextlib.suppress(OSError):
            names = os.listdir(path) if stat.S_ISDIR(os.lstat(path).st_mode) else []
            pending.extend(f"{path}/{name}" for name in names)
            if not names and path not in in_memory and path not in VOLATILE_DIRS:
                yield path


def volatile_file_since(time_s: float) -> "str | None":
    for path in volatile_files():
        with contextlib.suppress(OSError):
            if os.lstat(path).st_ctime >= time_s and not path.startswith(watch.SYSTEM_FILES):
                return path
    return None


def contains_only(path: str, text: str) -> bool:
    try:
        return len(text) <= os.path.getsize(path) <= len(text) + 1 and read(path).strip() == text
    except OSError:
        return False
