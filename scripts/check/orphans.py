"""Keeps track of all processes that ./check starts, including daemons.

    orphans.py adopt COMMAND...    runs the command as the new parent of its orphaned descendants (Linux only)
    orphans.py end PID             ends the descendants of that process, and waits until they are gone
"""

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import time

PR_SET_CHILD_SUBREAPER = 36
# The time that scripts get to unmount and delete their files, and the time after which a process counts as stuck.
GRACE_S = 15
LIMIT_S = 60


def adopt(command: list[str]) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "cannot adopt orphans")
    # Python ignores these signals, and the command would inherit that.
    for ignored in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(ignored, signal.SIG_DFL)
    os.execvp(command[0], command)


def descendants(ancestor: int) -> list[int]:
    listing = subprocess.check_output(["ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "stat="], text=True)
    children: dict[int, list[int]] = {}
    for pid, parent, state in map(str.split, listing.splitlines()):
        if not state.startswith("Z") and int(pid) != os.getpid():
            children.setdefault(int(parent), []).append(int(pid))
    found = [ancestor]
    for process in found:
        found += children.get(process, [])
    return found[1:]


def send(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        # sudo passes the signal on to the processes that belong to root.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def end(ancestor: int) -> None:
    began = time.monotonic()
    send(descendants(ancestor), signal.SIGTERM)
    while left := descendants(ancestor):
        waited_s = time.monotonic() - began
        if waited_s > LIMIT_S:
            sys.exit(f"cannot end these processes: {left}")
        if waited_s > GRACE_S:
            send(left, signal.SIGKILL)
        time.sleep(0.1)


if __name__ == "__main__":
    if sys.argv[1] == "adopt":
        adopt(sys.argv[2:])
    else:
        end(int(sys.argv[2]))
