"""Commits a file system after each system call that changes it.

The mount options `sync,dirsync` promise that, but ext4 leaves out fallocate, attributes and a truncation that grows a file,
and btrfs ignores `dirsync`.

fanotify reports a change before its system call returns. A real-time process on the same CPU therefore runs before the
caller's next instruction, and holds the caller until the commit is done. It uses ptrace, since a parent would see SIGSTOP.
"""

import contextlib
import ctypes
import mmap
import os
import select
import struct

from . import perf, watch
from .disk import Disk
from .system import checked, libc, process_ids, process_name

REPORT_THREAD = 0x100
# One event for each system call, so MOVED_FROM is left out.
CHANGES = watch.CREATE | watch.DELETE | watch.MOVED_TO | watch.MODIFY | watch.ATTRIB
THREAD_OFFSET = 20
# A sample's header and process ID come before its thread ID.
SAMPLED_THREAD = struct.Struct("=12xI")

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
        # fanotify does not report the flags that `chattr` sets. ext4 and XFS commit them by themselves, but btrfs does not.
        needs_probe = disk.file_system == "btrfs"
        flag_changes = probe_flag_changes(min(self.cpus)) if needs_probe else None
        self.misses_flag_changes = needs_probe and flag_changes is None
        ending, self.ends = os.pipe()
        self.child = os.fork()
        if self.child == 0:
            is_complete = False
            try:
                # Other descriptors would keep the pipes of the agent and the workload open.
                os.dup2(events, 0)
                os.dup2(ending, 1)
                if flag_changes is None:
                    os.closerange(2, 1024)
                    is_complete = commit_changes(disk, events=0, ending=1, flag_changes=None)
                else:
                    os.dup2(flag_changes, 2)
                    os.closerange(3, 1024)
                    is_complete = commit_changes(disk, events=0, ending=1, flag_changes=2)
            finally:
                os._exit(0 if is_complete else 1)
        os.close(events)
        os.close(ending)
        if flag_changes is not None:
            os.close(flag_changes)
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


def probe_flag_changes(cpu: int) -> "int | None":
    """Returns a perf event that reports each `chattr` on btrfs, or None if the kernel cannot provide one."""
    try:
        return perf.sample_returns("btrfs_fileattr_set", cpu)
    except OSError:
        return None


def commit_changes(disk: Disk, events: int, ending: int, flag_changes: "int | None") -> bool:
    root = os.open(disk.mount_point, os.O_RDONLY)
    device = os.open(disk.device, os.O_RDONLY)
    sources = [events, ending]
    samples = None
    if flag_changes is not None:
        sources.append(flag_changes)
        samples = perf.Ring(flag_changes, mmap.PAGESIZE)
    is_complete = True
    while True:
        ready = select.select(sources, [], [])[0]
        if ending in ready:
            break
        threads = changing_threads(os.read(events, 65_536)) if events in ready else []
        if samples:
            threads += sampled_threads(samples)
        held = [thread for thread in set(threads) if interrupt(thread)]
        # A thread that is listed twice has made a second change before the first was committed. One that cannot be stopped
        # may do so.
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


def sampled_threads(samples: perf.Ring) -> "list[int]":
    records = samples.take_records()
    return [SAMPLED_THREAD.unpack_from(it.content)[0] for it in records if it.kind == perf.RECORD_SAMPLE]


def interrupt(thread: int) -> bool:
    """Fails if the thread has ended, or has a tracer already."""
    return all(libc.ptrace(request, thread, None, None) == 0 for request in (PTRACE_SEIZE, PTRACE_INTERRUPT))
