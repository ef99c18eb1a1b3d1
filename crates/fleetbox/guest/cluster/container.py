"""Runs clients in the VM's container, for `in_container.sh`. sudo and `podman exec` take seconds in an emulated guest.

A client gets the container's namespaces, user, capability bounds, variables and directory, but not its limits.
It keeps its caller's priority.
"""

import ctypes
import json
import os
import select
import signal

from . import events, processes
from .login import CANNOT_RUN, open_fifo, spawn
from .units import CONTAINER_PID

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

CONTAINERS = "/run/fleetbox-container/storage/vfs-containers"
CALLER_STREAMS = 5, 6, 2
CALLER_ARGUMENTS, CALLER_STATUS = 7, 8
PIDFD_OPEN, PIDFD_GETFD = 434, 438
# CLONE_NEWNS, CLONE_NEWUTS, CLONE_NEWIPC, CLONE_NEWPID and CLONE_NEWNET.
NAMESPACES = 0x00020000 | 0x04000000 | 0x08000000 | 0x20000000 | 0x40000000
PR_CAPBSET_DROP = 24
# The exit codes of `podman exec`.
NOT_RUNNING, NOT_FOUND = 125, 127
libc = ctypes.CDLL(None, use_errno=True)


def checked(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


class ContainerCalls:
    def __init__(self) -> None:
        # The part `process` of the container's OCI configuration, which is the same after a restart.
        self.process: "dict[str, Any]" = {}
        events.watch(open_fifo("container-calls"), self.on_calls)

    def on_calls(self, callers: bytes) -> None:
        self.process = self.process or read_process()
        for caller in callers.split():
            self.start(int(caller))

    def start(self, caller: int) -> None:
        def serve() -> None:
            os.setpriority(os.PRIO_PROCESS, 0, os.getpriority(os.PRIO_PROCESS, caller))
            status = os.open(f"/proc/{caller}/fd/{CALLER_STATUS}", os.O_RDWR)
            os.write(status, f"{self.run(caller)}\n".encode())

        spawn([2, 2, 2], serve)

    def run(self, caller: int) -> "int | str":
        try:
            caller_handle = checked(libc.syscall(PIDFD_OPEN, caller, 0))
            for stream, theirs in enumerate(CALLER_STREAMS):
                os.dup2(checked(libc.syscall(PIDFD_GETFD, caller_handle, theirs, 0)), stream)
            with open(checked(libc.syscall(PIDFD_GETFD, caller_handle, CALLER_ARGUMENTS, 0)), "rb") as pipe:
                words = pipe.read().split(b"\0")[:-1]
            container = int(processes.read(CONTAINER_PID))
            bounds = int(processes.read(f"/proc/{container}/status").partition(b"CapBnd:\t")[2][:16], 16)
            checked(libc.setns(checked(libc.syscall(PIDFD_OPEN, container, 0)), NAMESPACES))
            if not self.process:
                return "unsupported"
            child = os.fork()
        except (ValueError, ProcessLookupError):
            os.write(2, b"fleetbox: the container is not running\n")
            return NOT_RUNNING
        except OSError:
            # These system calls need Linux 5.8.
            return "unsupported"
        if not child:
            os._exit(self.execute(words, bounds))
        if caller_handle in select.select([caller_handle, checked(libc.syscall(PIDFD_OPEN, child, 0))], [], [])[0]:
            # The operation has timed out.
            processes.send_signal([-child, child], signal.SIGKILL)
        return processes.exit_code(os.waitpid(child, 0)[1])

    def execute(self, words: "list[bytes]", bounds: int) -> int:
        """Only returns if the program cannot run. Nothing here may import a module, since the files are the container's."""
        user = self.process["user"]
        environment = dict(entry.encode().split(b"=", 1) for entry in self.process["env"])
        environment[b"HOME"] = environment.get(b"HOME") or home_of(user["uid"])
        os.setpgid(0, 0)
        os.chdir(self.process["cwd"])
        os.umask(user.get("umask", 0o022))
        for capability in range(64):
            if not bounds >> capability & 1:
                libc.prctl(PR_CAPBSET_DROP, capability, 0, 0, 0)
        os.setgroups(user.get("additionalGids", []))
        os.setgid(user["gid"])
        os.setuid(user["uid"])
        for number in signal.SIGPIPE, signal.SIGXFSZ:
            signal.signal(number, signal.SIG_DFL)
        code = NOT_FOUND
        for directory in [b""] if b"/" in words[0] else environment.get(b"PATH", b"/usr/bin:/bin").split(b":"):
            try:
                os.execve(os.path.join(directory, words[0]), words, environment)
            except (FileNotFoundError, NotADirectoryError):
                pass
            except OSError:
                code = CANNOT_RUN
        os.write(2, b"in-container: cannot %s %s\n" % (b"find" if code == NOT_FOUND else b"run", words[0]))
        return code


def read_process() -> "dict[str, Any]":
    for name in os.listdir(CONTAINERS) if os.path.isdir(CONTAINERS) else []:
        try:
            with open(f"{CONTAINERS}/{name}/userdata/config.json", "rb") as file:
                return dict(json.load(file)["process"])
        except (OSError, ValueError):
            continue
    return {}


def home_of(uid: int) -> bytes:
    accounts = (line.split(b":") for line in processes.read("/etc/passwd").splitlines())
    return next((fields[5] for fields in accounts if len(fields) > 5 and fields[2] == b"%d" % uid), b"/")
