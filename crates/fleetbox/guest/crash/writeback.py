"""Sends written data to the disk at once, without a flush, as a kernel that is short of memory does.

Writes that a program leaves unordered are then in the disk's cache together, where a power cut can keep any of them.
"""

import ctypes
import os

from . import watch
from .system import libc

SYNC_FILE_RANGE_WRITE = 2


def start(mount_point: str) -> "list[int]":
    """Returns the IDs of the processes that do it.

    There is one on each CPU, with real-time priority, so that one of them runs before the writer's next system call.
    """
    children = []
    for cpu in os.sched_getaffinity(0):
        events = watch.subscribe(mount_point, 0, watch.WRITTEN)
        child = os.fork()
        if child == 0:
            try:
                os.closerange(0, events)
                write_back(events)
            finally:
                os._exit(1)
        os.close(events)
        os.sched_setaffinity(child, [cpu])
        try:
            os.sched_setscheduler(child, os.SCHED_FIFO, os.sched_param(1))
        except PermissionError:
            # The control group has no real-time budget.
            os.setpriority(os.PRIO_PROCESS, child, -20)
        children.append(child)
    return children


def write_back(events: int) -> None:
    whole_file = ctypes.c_int64(0)
    while True:
        try:
            queued = os.read(events, 64 * watch.EVENT.size)
        except OSError:
            # The kernel could not open the file, and has dropped that event.
            continue
        for _, _, fd in watch.EVENT.iter_unpack(queued):
            if fd >= 0:
                libc.sync_file_range(fd, whole_file, whole_file, SYNC_FILE_RANGE_WRITE)
                os.close(fd)
