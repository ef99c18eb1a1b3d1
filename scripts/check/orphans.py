"""Makes sure that no process outlives ./check, even after `kill -9`.

Tests start detached VMs, and nextest gives each test its own process group, so no signal to ./check reaches them all.
The work therefore runs below two processes that adopt its orphans, and end their descendants before they exit:

    ./check ─► guard ─► work

The guard has its own process group, so it survives the death of ./check or its whole group. ./check cleans up if the
guard dies. Only Linux has the calls for this; on a Mac, just the processes that still have their parents are ended.
"""

import contextlib
import ctypes
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import NoReturn

PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
INTERRUPTS = [signal.SIGINT, signal.SIGTERM]
# Under nohup, a run must outlive its terminal.
if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
    INTERRUPTS.append(signal.SIGHUP)
# The time that scripts get to unmount and delete their files, and the time after which a process counts as stuck.
GRACE_S = 15
LIMIT_S = 60


def continue_under_guard(scratch: Path) -> None:
    """Only returns in the process that does the work. `scratch` is removed when everything has ended."""
    terminal_group = os.getpgrp()
    fork_and_watch(scratch)
    os.setpgid(0, 0)
    fork_and_watch(scratch)
    # Only the terminal's foreground group can ask questions, and hears Ctrl-C.
    os.setpgid(0, terminal_group)


def prctl(option: int, value: int) -> None:
    if sys.platform == "linux" and ctypes.CDLL(None, use_errno=True).prctl(option, value, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "cannot keep track of child processes")


def fork_and_watch(scratch: Path) -> None:
    prctl(PR_SET_CHILD_SUBREAPER, 1)
    parent = os.getpid()
    if child := os.fork():
        watch(child, scratch)
    prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
    # The parent may have died before that call.
    if os.getppid() != parent:
        sys.exit(1)


def watch(child: int, scratch: Path) -> NoReturn:
    for number in INTERRUPTS:
        signal.signal(number, lambda *_: send([child], signal.SIGTERM))
    # This also reaps the adopted orphans.
    ended, status = os.wait()
    while ended != child:
        ended, status = os.wait()
    for number in INTERRUPTS:
        signal.signal(number, signal.SIG_IGN)
    end_descendants()
    shutil.rmtree(scratch, ignore_errors=True)
    code = os.waitstatus_to_exitcode(status)
    sys.exit(code if code >= 0 else 128 - code)


def descendants() -> list[int]:
    # A second Ctrl-C must not reach ps, because an empty list would end the cleanup.
    command = ["ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "stat="]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True) as ps:
        listing = ps.communicate()[0]
    children: dict[int, list[int]] = {}
    for pid, parent, state in map(str.split, listing.splitlines()):
        if not state.startswith("Z") and int(pid) != ps.pid:
            children.setdefault(int(parent), []).append(int(pid))
    found = [os.getpid()]
    for process in found:
        found += children.get(process, [])
    return found[1:]


def send(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        # sudo passes the signal on to the processes that belong to root.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def end_descendants() -> None:
    began = time.monotonic()
    send(descendants(), signal.SIGTERM)
    while left := descendants():
        waited_s = time.monotonic() - began
        if waited_s > LIMIT_S:
            sys.exit(f"cannot end these processes: {left}")
        if waited_s > GRACE_S:
            send(left, signal.SIGKILL)
        # A PID namespace cannot end while one of its processes waits to be reaped.
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        time.sleep(0.1)
