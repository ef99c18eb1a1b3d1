"""Commits a file system after each system call that changes it.

The mount options `sync,dirsync` promise that, but ext4 leaves out fallocate, attributes and a truncation that grows a file,
and btrfs ignores `dirsync`.

fanotify reports a change before its system call returns. A real-time process on the same CPU therefore runs before the
caller's next instruction, and holds the caller until a commit has covered the change.
"""

import contextlib
import mmap
import os
import select
import struct

from . import perf, watch
from .disk import Disk
from .holds import ThreadHolds
from .system import checked, libc, process_ids, process_name

REPORT_THREAD = 0x100
# One event for each system call, so MOVED_FROM is left out.
CHANGES = watch.CREATE | watch.DELETE | watch.MOVED_TO | watch.MODIFY | watch.ATTRIB
THREAD_OFFSET = 20
# A sample's header and process ID come before its thread ID.
SAMPLED_THREAD = struct.Struct("=12xI")

# The bits of the real-time process's exit code.
# A thread may have made a second change before its first one was committed.
MISSED_COMMIT = 1
# The changes of two threads may be in one commit.
SHARED_COMMIT = 2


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
        stop_reader, self.stop_writer = os.pipe()
        self.child = os.fork()
        if self.child == 0:
            gaps = MISSED_COMMIT
            try:
                # Other descriptors would keep the pipes of the agent and the workload open.
                os.dup2(events, 0)
                os.dup2(stop_reader, 1)
                if flag_changes is not None:
                    os.dup2(flag_changes, 2)
                    flag_changes = 2
                os.closerange(2 if flag_changes is None else 3, 1024)
                with contextlib.closing(SyncProcess(disk)) as syncs:
                    gaps = commit_changes(syncs, events=0, stop_reader=1, flag_changes=flag_changes)
            finally:
                os._exit(gaps)
        os.close(events)
        os.close(stop_reader)
        if flag_changes is not None:
            os.close(flag_changes)
        # The child notices if this fails.
        with contextlib.suppress(PermissionError):
            os.sched_setscheduler(self.child, os.SCHED_FIFO, os.sched_param(1))

    def finish(self) -> int:
        """Returns the bits MISSED_COMMIT and SHARED_COMMIT, or 0 if each change had a commit of its own."""
        os.close(self.stop_writer)
        status = os.waitpid(self.child, 0)[1]
        move_all_processes(self.cpus)
        return os.WEXITSTATUS(status) if os.WIFEXITED(status) else MISSED_COMMIT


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


class SyncProcess:
    """Commits the file system on request.

    Other threads keep running during a commit. If the real-time process waited for it, one of them could make two changes
    in that time, and the kernel might even merge them into one event.
    """

    def __init__(self, disk: Disk) -> None:
        requests, self.requests = os.pipe()
        self.answers, answers = os.pipe()
        self.is_busy = False
        self.pid = os.fork()
        if self.pid == 0:
            try:
                os.close(self.requests)
                serve_syncs(disk, requests, answers)
            finally:
                os._exit(0)
        os.close(answers)

    def start(self) -> None:
        os.write(self.requests, b"s")
        self.is_busy = True

    def take_answer(self) -> None:
        if not os.read(self.answers, 1):
            raise OSError("the file system cannot be synced")
        self.is_busy = False

    def close(self) -> None:
        """Waits for the process, which keeps the disk in use."""
        os.close(self.requests)
        os.waitpid(self.pid, 0)


def serve_syncs(disk: Disk, requests: int, answers: int) -> None:
    root = os.open(disk.mount_point, os.O_RDONLY)
    device = os.open(disk.device, os.O_RDONLY)
    while os.read(requests, 1):
        checked(libc.syncfs(root))
        if disk.file_system == "xfs":
            # XFS only flushes the disk's cache when it writes its log. The zeros at the edges of a punched hole need no log
            # entry, so they would share a flush with the next call.
            os.fsync(device)
        os.write(answers, b"d")


def commit_changes(syncs: SyncProcess, events: int, stop_reader: int, flag_changes: "int | None") -> int:
    """Runs until the other end of `stop_reader` is closed. Returns the result of `Committer.finish`."""
    holds = ThreadHolds()
    sources = [events, stop_reader, holds.stops, syncs.answers]
    samples = None
    if flag_changes is not None:
        sources.append(flag_changes)
        samples = perf.Ring(flag_changes, mmap.PAGESIZE)
    # A commit that has already begun may lack a change, so its thread has to wait for the next one.
    in_this_commit: "set[int]" = set()
    in_next_commit: "set[int]" = set()
    has_unheld_change = False
    gaps = 0
    while True:
        ready = select.select(sources, [], [])[0]
        if stop_reader in ready:
            break
        threads = changing_threads(os.read(events, 65_536)) if events in ready else []
        if samples:
            threads += sampled_threads(samples)
        for thread in set(threads):
            is_held = holds.hold(thread)
            has_unheld_change |= not is_held
            # A thread that is listed twice has made a second change before it was held.
            if not is_held or threads.count(thread) > 1 or can_outrun_us(thread):
                gaps |= MISSED_COMMIT
        if len(holds.held) > 1:
            gaps |= SHARED_COMMIT
        if holds.stops in ready:
            in_next_commit.update(holds.take_stopped())
        if syncs.answers in ready:
            syncs.take_answer()
            holds.release(in_this_commit)
        if (in_next_commit or has_unheld_change) and not syncs.is_busy:
            in_this_commit = in_next_commit
            in_next_commit = set()
            has_unheld_change = False
            syncs.start()
    holds.release(in_this_commit | in_next_commit)
    return gaps if os.sched_getscheduler(0) == os.SCHED_FIFO else gaps | MISSED_COMMIT


def can_outrun_us(thread: int) -> bool:
    """Whether the thread can keep running although this process has been woken."""
    has_real_time_priority = os.sched_getparam(thread).sched_priority > 0
    return has_real_time_priority or os.sched_getaffinity(thread) != os.sched_getaffinity(0)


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
