"""Runs the start command below a process that adopts orphans, so the server may stay in the foreground or become a daemon."""

import ctypes
import os
import signal

from . import events, processes
from .login import Login, spawn

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable

PR_SET_CHILD_SUBREAPER = 36
STATUS_FD = 3
EXTRA_FD = 4
# Daemons end their own helpers with these.
HARMLESS_SIGNALS = signal.SIGTERM, signal.SIGHUP, signal.SIGPIPE


class Supervisor:
    """Calls `on_exit` with the PID and exit code of each child, and whether that is a failure of any process.

    When no child is left, it calls `on_end`.
    """

    def __init__(self, on_exit: "Callable[[int, int, bool], None]", on_end: "Callable[[], None]") -> None:
        self.on_exit = on_exit
        self.on_end = on_end
        self.status = events.Pipe(self.on_status)

    def start(self, login: Login, command: str, log: int, prepare: "Callable[[], None]", extra: "int | None") -> None:
        """`prepare` runs first, in the new process, where the descriptor `extra` is `EXTRA_FD`."""

        def supervise() -> None:
            os.setsid()
            # What `prepare` starts is not the server's, so its exits are not collected.
            signal.signal(signal.SIGCHLD, signal.SIG_IGN)
            prepare()
            report_children(None)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
            report_children(spawn([0, 1, 2], lambda: login.become_shell("-ec", command)))

        null = os.open(os.devnull, os.O_RDWR)
        self.pid = spawn([null, log, log, self.status.child_end, null if extra is None else extra], supervise)
        os.close(null)
        os.close(self.status.child_end)

    def on_status(self, lines: bytes) -> None:
        for line in lines.splitlines():
            pid, code, is_failure = map(int, line.split())
            self.on_exit(pid, code, bool(is_failure))
        if not lines:
            self.on_end()


def report_children(command: "int | None") -> None:
    while True:
        try:
            pid, status = os.wait()
        except ChildProcessError:
            return
        is_harmless = pid != command and os.WIFSIGNALED(status) and os.WTERMSIG(status) in HARMLESS_SIGNALS
        os.write(STATUS_FD, b"%d %d %d\n" % (pid, processes.exit_code(status), status != 0 and not is_harmless))
