"""Notices when a check reads the system's logs.

Daemons own those files, so the lines of one check cannot be removed from them before the next. That only matters to a check
that reads them, and the host then gives each state a new fork.
"""

import contextlib
import ctypes
import os
from typing import Callable

from . import channel, watch
from .system import checked, libc, link_target, process_name

ACCESS = 0x1
OPEN = 0x20
ON_CHILD = 0x8000000
ADD_INODE = 0x1
PID_OFFSET = 20
IN_CLOSE_NOWRITE = 0x10

JOURNAL_ROOTS = ("/run/log/journal", "/var/log/journal")
LOG_DAEMONS = ("systemd-journal", "rsyslogd", "auditd")
# Each login reads these.
LOGIN_RECORDS = ("/var/log/lastlog", "/var/log/wtmp")


class LogReads:
    def __init__(self, on_read: "Callable[[], None]") -> None:
        self.on_read = on_read
        self.is_watching = False
        self.fd = libc.fanotify_init(watch.CLOEXEC | watch.NONBLOCK, os.O_RDONLY | os.O_NONBLOCK)
        if self.fd >= 0:
            channel.readers[self.fd] = self.drain
        # fanotify does not report on devices. journald keeps this one open, so only a reader such as dmesg closes it.
        self.kernel_log_fd = libc.inotify_init1(os.O_CLOEXEC | os.O_NONBLOCK)

    def watch(self) -> None:
        """Calls `on_read` for the first read from now on, or at once if reads cannot be observed."""
        try:
            self.drain()
            checked(libc.inotify_add_watch(self.kernel_log_fd, b"/dev/kmsg", IN_CLOSE_NOWRITE))
            self.was_kernel_log_read()
            self.mark("/var/log", ACCESS | ON_CHILD)
            self.mark("/var/log/audit", ACCESS | ON_CHILD)
            # A reader maps the journal's files into its memory, which causes no event for an access.
            for root in filter(os.path.isdir, JOURNAL_ROOTS):
                for machine_id in os.listdir(root):
                    self.mark(f"{root}/{machine_id}", OPEN | ON_CHILD)
            self.is_watching = True
        except OSError:
            self.on_read()

    def stop(self) -> None:
        if self.is_watching:
            self.drain()
            if self.was_kernel_log_read():
                self.on_read()
        self.is_watching = False

    def was_kernel_log_read(self) -> bool:
        """Since the last call. The kernel merges equal events, so one read gets them all."""
        try:
            return bool(os.read(self.kernel_log_fd, 4096))
        except BlockingIOError:
            return False

    def mark(self, path: str, events: int) -> None:
        with contextlib.suppress(FileNotFoundError):
            checked(libc.fanotify_mark(self.fd, ADD_INODE, ctypes.c_uint64(events), watch.AT_FDCWD, path.encode()))

    def drain(self) -> None:
        while True:
            try:
                event = os.read(self.fd, watch.EVENT.size)
            except BlockingIOError:
                return
            _, _, fd = watch.EVENT.unpack(event)
            pid = int.from_bytes(event[PID_OFFSET:], "little")
            # An event without a file says that the queue has overflowed.
            is_log_read = fd < 0 or (is_log(link_target(f"/proc/self/fd/{fd}")) and not is_log_daemon(pid))
            if fd >= 0:
                os.close(fd)
            if is_log_read and self.is_watching:
                self.is_watching = False
                self.on_read()


def is_log(path: str) -> bool:
    """Whether this is a daemon's log, which cannot be restored between checks."""
    return path.startswith(watch.SYSTEM_FILES) and path not in LOGIN_RECORDS


def is_log_daemon(pid: int) -> bool:
    return process_name(str(pid)) in LOG_DAEMONS
