"""Commits a file system after each system call that changes it.

The mount options `sync,dirsync` promise that, but ext4 leaves out fallocate, attributes and a truncation that grows a file,
and btrfs ignores `dirsync`.

fanotify reports a change before its system call returns. A real-time process on the same CPU therefore runs before the
caller's next instruction, and holds the caller until the commit is done. It uses ptrace, since a parent would see SIGSTOP.
"""

import contextlib
import ctypes
import os
import select

from . import watch
from .disk import Disk
from .system import checked, libc, process_ids, process_name

REPORT_THREAD = 0x100
# One event for each system call, so MOVED_FROM is left out.
CHANGES = watch.CREATE | watch.DELETE | watch.MOVED_TO | watch.MODIFY | watch.ATTRIB
THREAD_OFFSET = 20

PTRACE_DETACH = 17
PTRACE_SEIZE = 0x4206
PTRACE_INTERRUPT = 0x4207
WAIT_FOR_THREADS = 0x40000000


class Committer:
    def __init__(self, disk: Disk) -> None:
        flags = REPORT_THREAD | watch.REPORT_DIRECTORY_AND_NAME
        events = watch.subscribe(disk.mount_point, flags, CHANGES | watch.ON_DIRECTORY)
        self.cpus = os.sched_getaffinity(0)
        move_all_processes({min(self.cpus)})
        ending, self.ends = os.pipe()
        self.child = os.fork()
        if self.child == 0:
            is_complete = False
            try:
                # Other descriptors would keep the pipes of the agent and the workload open.
                os.dup2(events, 0)
                os.dup2(ending, 1)
                os.closerange(2, 1024)
                is_complete = commit_changes(disk, events=0, ending=1)
            finally:
                os._exit(0 if is_complete else 1)
        os.close(events)
        os.close(ending)
        # The child notices if this fails.
        with contextlib.suppress(PermissionError):
            os.sched_setscheduler(self.child, os.SCHED_FIFO, os.sched_param(1))

    def finish(self) -> bool:
        """Returns whether each change was committed before its thread made another."""
        os.close(self.ends)
        status = os.waitpid(self.child, 0)[1]
        move_all_processes(self.cpus)
        return status == 0


def move_all_processes(cpus: "set[int]") -> None:
    for pid in filter(process_name, process_ids()):
        with contextlib.suppress(OSError):
            for thread in os.listdir(f"/proc/{pid}/task"):
                os.sched_setaffinity(int(thread), cpus)


def commit_changes(disk: Disk, events: int, ending: int) -> bool:
    root = os.open(disk.mount_point, os.O_RDONLY)
    device = os.open(disk.device, os.O_RDONLY)
    is_complete = True
    while ending not in select.select([events, ending], [], [])[0]:
        threads = changing_threads(os.read(events, 65_536))
        held = [thread for thread in set(threads) if interrupt(thread)]
        # A thread gets ahead if it makes its changes during the commit for another one.
        is_complete &= len(held) == len(threads)
        is_complete &= all(os.sched_getaffinity(thread) == os.sched_getaffinity(0) for thread in held)
        statuses = [os.waitpid(thread, WAIT_FOR_THREADS)[1] for thread in held]
        checked(libc.syncfs(root))
        if disk.file_system == "xfs":
            # XFS only flushes the disk's cache when it writes its log. The zeros at the edges of a punched hole need no log
            # entry, so they would share a flush with the next call.
            os.fsync(device)
        for thread, status in zip(held, statuses):
            # A stop for a signal, unlike our own, has no event number. That signal must still be delivered.
            pending = os.WSTOPSIG(status) if status >> 16 == 0 else 0
            libc.ptrace(PTRACE_DETACH, thread, None, ctypes.c_long(pending))
    return is_complete and os.sched_getscheduler(0) == os.SCHED_FIFO


def changing_threads(queued: bytes) -> "list[int]":
    """The thread of each change. The kernel merges a thread's events on one name, so one event can be several changes."""
    threads: "list[int]" = []
    while queued:
        length, mask, _ = watch.EVENT.unpack_from(queued)
        thread = int.from_bytes(queued[THREAD_OFFSET : THREAD_OFFSET + 4], "little")
        # A truncation sets ATTRIB as well.
        threads += [thread] * max(1, bin(mask & CHANGES & ~watch.ATTRIB).count("1"))
        queued = queued[length:]
    return threads


def interrupt(thread: int) -> bool:
    """Fails if the thread has ended, or has a tracer already."""
    return all(libc.ptrace(request, thread, None, None) == 0 for request in (PTRACE_SEIZE, PTRACE_INTERRUPT))
