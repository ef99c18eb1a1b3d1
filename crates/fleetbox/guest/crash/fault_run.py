"""Accompanies a run of the workload with an I/O fault. There are many such runs, so it watches no files."""

import errno
import os
import signal
import threading
import time

from . import channel
from .disk import Disk
from .marks import MarkCollector
from .system import RUN_DIR, Failure, libc, read, user_ids_of

BLOCK_BYTES = 4096
KILL_PATIENCE_S = 20
SPACE_INTERVAL_S = 0.002


class FaultRun:
    def __init__(self, disk: Disk, options: str, free_bytes: "int | None") -> None:
        self.disk = disk
        self.marks = MarkCollector(self.send_marks)
        # The kernel's periodic writeback would give a slow run more requests than a fast one.
        with open("/proc/sys/vm/dirty_writeback_centisecs", "w") as interval:
            interval.write("0")
        disk.mount(options)
        self.filler = None if free_bytes is None else Filler(disk.mount_point, free_bytes)
        self.free_at_start = self.least_free = free_space(disk.mount_point)
        self.is_finished = threading.Event()

    def watch_free_space(self) -> None:
        """A temporary file may be gone by the next mark. The host delays flushes, so it is seen while it is synced."""

        def watch() -> None:
            while not self.is_finished.wait(SPACE_INTERVAL_S):
                self.note_free_space()

        threading.Thread(target=watch, daemon=True).start()

    def send_marks(self, texts: "list[str]", is_awaited: bool) -> None:
        channel.send("marks", {"texts": texts, "is_awaited": is_awaited})
        self.note_free_space()

    def note_free_space(self) -> None:
        try:
            free = free_space(self.disk.mount_point)
            self.least_free = min(self.least_free, free)
        except OSError:
            # XFS answers nothing once it has shut down.
            pass

    def finish(self) -> "dict[str, object]":
        """Leaves the disk mounted with its page cache, but without the workload's processes or the filler."""
        self.is_finished.set()
        self.note_free_space()
        self.kill_users()
        used_bytes = self.free_at_start - self.least_free
        ran_out_of_space = self.filler is not None and self.filler.remove(used_bytes)
        return {
            "is_writable": is_writable(self.disk.mount_point),
            "ran_out_of_space": ran_out_of_space,
            "used_bytes": used_bytes,
        }

    def kill_users(self) -> None:
        deadline = time.monotonic() + KILL_PATIENCE_S
        while True:
            users = [int(pid) for pid in user_ids_of(self.disk.mount_point) if int(pid) not in (1, os.getpid())]
            if not users:
                return
            if time.monotonic() > deadline:
                raise Failure(f"the workload's process {users[0]} cannot be killed")
            for pid in users:
                try:
                    os.kill(pid, signal.SIGKILL)
                except ProcessLookupError:
                    continue
            time.sleep(0.05)


class Filler:
    """Takes the disk's space with a file that has no name, so the program cannot see it and a crash leaves nothing of it."""

    def __init__(self, directory: str, free_bytes: int) -> None:
        self.free_bytes = free_bytes
        self.fd = os.open(directory, os.O_TMPFILE | os.O_WRONLY, 0o600)
        size = 0
        step = free_space(directory) // BLOCK_BYTES
        while step > 0:
            try:
                os.posix_fallocate(self.fd, size, step * BLOCK_BYTES)
                size += step * BLOCK_BYTES
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
                step //= 2
        os.ftruncate(self.fd, max(size - free_bytes, 0))
        # Freed blocks can only be used once that is committed.
        os.fsync(self.fd)
        self.trace = trace_no_space()

    def remove(self, used_bytes: int) -> bool:
        """Returns whether the workload ran out of space."""
        if self.trace is None:
            ran_out = used_bytes >= self.free_bytes
        else:
            # A write that fills the last block is only short. If the program gives up then, it never sees ENOSPC.
            ran_out = "sys_exit" in read(self.trace) or used_bytes >= self.free_bytes > 0
        os.close(self.fd)
        return ran_out


def trace_no_space() -> "str | None":
    """Makes the kernel list the system calls that fail with ENOSPC, and returns the path of that list."""
    root = RUN_DIR + "/tracing"
    os.makedirs(root, exist_ok=True)
    if libc.mount(b"tracefs", root.encode(), b"tracefs", 0, None) != 0:
        return None
    try:
        for name, value in (("filter", f"ret == -{errno.ENOSPC}"), ("enable", "1")):
            with open(f"{root}/events/raw_syscalls/sys_exit/{name}", "w") as file:
                file.write(value)
    except OSError:
        return None
    return root + "/trace"


def free_space(directory: str) -> int:
    status = os.statvfs(directory)
    return status.f_bfree * status.f_frsize


def is_writable(directory: str) -> bool:
    """The mount flags do not tell: ext4 only notices an aborted journal at the next change."""
    try:
        os.close(os.open(directory, os.O_TMPFILE | os.O_WRONLY, 0o600))
    except OSError as error:
        return error.errno not in (errno.EROFS, errno.EIO)
    return True
