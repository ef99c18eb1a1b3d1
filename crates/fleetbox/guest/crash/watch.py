"""Reports which files have changed, whichever process changed them. See fanotify(7)."""

import ctypes
import os
import struct
import time
from typing import Iterator, NamedTuple

from .system import RUN_DIR, checked, libc, mounts, run

MODIFY = 0x2
ATTRIB = 0x4
CLOSE_WRITE = 0x8
MOVED_FROM = 0x40
MOVED_TO = 0x80
CREATE = 0x100
DELETE = 0x200
OVERFLOW = 0x4000
ON_DIRECTORY = 0x40000000
# A write through mmap has no event of its own, so closing a writable file counts too.
WRITTEN = MODIFY | CLOSE_WRITE
REMOVED = DELETE | MOVED_FROM
ALL_CHANGES = WRITTEN | REMOVED | ATTRIB | MOVED_TO | CREATE | ON_DIRECTORY

CLOEXEC = 0x1
NONBLOCK = 0x2
REPORT_DIRECTORY_AND_NAME = 0xC00
ADD_FILE_SYSTEM = 0x101
AT_FDCWD = -100
EVENT = struct.Struct("=I4xQi4x")
# The record's header and the file system's ID come before the directory's handle.
HANDLE_OFFSET = EVENT.size + 12

# What a container has written outside its volumes.
CONTAINER_FILES = "/var/lib/fleetbox/container/upper"

# Prefixes of the files that logins, sudo, mounts and a fork's new identity change.
SYSTEM_FILES = (
    RUN_DIR,
    "/run/fleetbox-guest",
    *("/run/" + name for name in ("blkid", "faillock", "log/", "motd", "mount/", "sshd", "sudo", "udev/", "utmp")),
    *("/run/systemd/" + name for name in ("journal/", "netif/", "network/", "propagate/", "resolve/", "timesync/")),
    *("/run/systemd/" + name for name in ("sessions/", "transient/session-", "units/", "users/")),
    *("/var/log/" + name for name in ("audit/", "auth.log", "journal/", "kern.log", "lastlog", "messages")),
    *("/var/log/" + name for name in ("secure", "syslog", "wtmp")),
    *("/var/lib/" + name for name in ("rsyslog/", "sudo/", "systemd/", "wtmpdb/")),
)


class Change(NamedTuple):
    path: str
    # The kernel merges the events of one process on one file, so their order is not known.
    events: int


def subscribe(path: str, flags: int, events: int) -> int:
    """Returns a descriptor that reports these events for the whole file system of the path."""
    fd = checked(libc.fanotify_init(flags | CLOEXEC, os.O_RDONLY | os.O_NONBLOCK))
    try:
        checked(libc.fanotify_mark(fd, ADD_FILE_SYSTEM, ctypes.c_uint64(events), AT_FDCWD, os.fsencode(path)))
    except OSError:
        os.close(fd)
        raise
    return fd


class Watch:
    """Watches one file system. Needs Linux 5.9, or 5.13 for tmpfs, and does not work on a btrfs subvolume."""

    def __init__(self, root: str) -> None:
        self.root = root
        self.fd = subscribe(root, NONBLOCK | REPORT_DIRECTORY_AND_NAME, ALL_CHANGES)

    def changes(self) -> Iterator[Change]:
        """The changes since the last call. If the kernel dropped some, one of them is an OVERFLOW."""
        directories: "dict[bytes, str]" = {}
        queued = self.read_queue()
        start = 0
        while start < len(queued):
            length, events, _ = EVENT.unpack_from(queued, start)
            record = queued[start + HANDLE_OFFSET : start + length]
            start += length
            if events & OVERFLOW:
                yield Change(self.root, OVERFLOW)
            if not record:
                continue
            handle = record[: 8 + struct.unpack_from("=I", record)[0]]
            if handle not in directories:
                directories[handle] = self.path_of(handle)
            # A directory that is gone has an event of its own.
            if directories[handle]:
                name = os.fsdecode(record[len(handle) :].split(b"\0")[0])
                yield Change(os.path.normpath(os.path.join(directories[handle], name)), events)

    def read_queue(self) -> bytes:
        pieces = [b""]
        try:
            # Stop at a short read, so that a busy writer cannot keep this going.
            while len(pieces) == 1 or len(pieces[-1]) > 60_000:
                pieces.append(os.read(self.fd, 65_536))
        except BlockingIOError:
            pass
        return b"".join(pieces)

    def path_of(self, handle: bytes) -> str:
        # Keeping this open would prevent an unmount.
        root = os.open(self.root, os.O_RDONLY)
        fd = libc.open_by_handle_at(root, handle, os.O_PATH)
        os.close(root)
        if fd < 0:
            return ""
        try:
            return os.readlink(f"/proc/self/fd/{fd}") if os.fstat(fd).st_nlink else ""
        except OSError:
            return ""
        finally:
            os.close(fd)


class Scan:
    """The slow substitute for a Watch. It reports everything that changed since it began as modified."""

    def __init__(self, root: str) -> None:
        self.root = root
        # File times lag behind the clock by up to one timer tick.
        self.since = time.time() - 0.01

    def changes(self) -> Iterator[Change]:
        # find also fails if a file vanishes under it. Its first output shows that it has run.
        found = run(
            "find",
            self.root,
            "-xdev",
            "(",
            "-samefile",
            self.root,
            "-printf",
            r"\0",
            ",",
            "-newerct",
            f"@{self.since}",
            "-print0",
            ")",
            check=False,
        )
        if not found:
            yield Change(self.root, OVERFLOW)
        for path in filter(None, found.split("\0")):
            yield Change(path, MODIFY)


class OutsideWatch:
    """Watches every writable local file system. Start it while the recorded disk is not mounted."""

    def __init__(self) -> None:
        self.watches: "list[Watch | Scan]" = []
        if os.path.isdir(CONTAINER_FILES):
            # The kernel reports no writes that arrive through an overlay.
            self.watches.append(Scan(CONTAINER_FILES))
        covered = set()
        for mount in mounts():
            has_files = not mount.device_number.startswith("0:") or mount.file_system in ("tmpfs", "btrfs", "zfs")
            if not has_files or not mount.is_writable or mount.device_number in covered:
                continue
            try:
                if mount.root == "/":
                    self.watches.append(Watch(mount.path))
                    covered.add(mount.device_number)
                    continue
            except OSError:
                pass
            self.watches.append(Scan(mount.path))

    def changes(self) -> "list[Change]":
        changes = (change for watch in self.watches for change in watch.changes())
        return [it for it in changes if not it.path.startswith(SYSTEM_FILES) and "/__pycache__" not in it.path]
