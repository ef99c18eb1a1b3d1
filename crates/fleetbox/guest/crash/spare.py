"""A copy of the agent that waits in the snapshot, so that a fork does not have to start sudo and Python.

In an emulated guest, starting them takes most of the time that the fork itself takes. `call_spare.sh` is the other side.
"""

import os
import pwd
import select
import signal

from .system import RUN_DIR, read

# The caller writes its pid here.
CALLS = RUN_DIR + "/spare-calls"
# The spare keeps this open and never writes to it, so a reader sees its end when the spare exits.
LIFELINE = RUN_DIR + "/spare-lifeline"
# The caller's copies of its standard input and output.
CALLER_INPUT, CALLER_OUTPUT = 5, 6
ROOT_CGROUPS = ("/sys/fs/cgroup/cgroup.procs", "/sys/fs/cgroup/systemd/cgroup.procs")
MACHINE_ID = "/etc/machine-id"


def fork(user: str) -> int:
    """Returns the spare's pid. In the spare it returns 0, once it has the caller's standard input and output."""
    calls = open_fifo(CALLS, user)
    lifeline = open_fifo(LIFELINE, user)
    saved_machine_id = machine_id()
    # The parent holds the writing end until it exits.
    parent_exit, held_by_parent = os.pipe()
    pid = os.fork()
    if pid != 0:
        os.close(calls)
        os.close(lifeline)
        os.close(parent_exit)
        return pid
    try:
        os.close(held_by_parent)
        leave_session()
        # The parent exits when its connection closes. A fork has its new machine ID by then. In the VM that was saved,
        # it means that the test has died during the snapshot, and nobody else would end the spare.
        ready = select.select([calls, parent_exit], [], [])[0]
        if calls not in ready and machine_id() == saved_machine_id:
            remove_fifos()
            os._exit(0)
        caller = int(os.read(calls, 32))
        remove_fifos()
        replace_streams(f"/proc/{caller}/fd/{CALLER_INPUT}", f"/proc/{caller}/fd/{CALLER_OUTPUT}")
    except (OSError, ValueError):
        # The host then starts a new agent.
        os._exit(1)
    return 0


def end(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    remove_fifos()


def machine_id() -> str:
    """Without this file a fork looks like the saved VM, so its spare exits and the host starts a new agent."""
    return read(MACHINE_ID) if os.path.exists(MACHINE_ID) else ""


def open_fifo(path: str, user: str) -> int:
    if os.path.exists(path):
        os.unlink(path)
    os.mkfifo(path, 0o600)
    os.chown(path, pwd.getpwnam(user).pw_uid, -1)
    return os.open(path, os.O_RDWR)


def remove_fifos() -> None:
    os.unlink(CALLS)
    os.unlink(LIFELINE)


def leave_session() -> None:
    """In a fork, the login that started the agent ends, and systemd may kill its processes."""
    replace_streams(os.devnull, os.devnull)
    os.dup2(1, 2)
    os.setsid()
    for path in filter(os.path.exists, ROOT_CGROUPS):
        with open(path, "w") as processes:
            processes.write(str(os.getpid()))


def replace_streams(input_path: str, output_path: str) -> None:
    for stream, path, mode in ((0, input_path, os.O_RDONLY), (1, output_path, os.O_WRONLY)):
        fd = os.open(path, mode)
        os.dup2(fd, stream)
        os.close(fd)
