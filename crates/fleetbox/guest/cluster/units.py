"""A server that consists of systemd services, or is the VM's container."""

import ctypes
import os
import re
import signal
import time

from . import processes
from .login import spawn

CONTAINER_UNIT = "fleetbox-container.service"
CONTAINER_PID = "/run/fleetbox-container/pid"
# With cgroup v2, and with v1.
SERVICE_ROOTS = "/sys/fs/cgroup/system.slice", "/sys/fs/cgroup/systemd/system.slice"
PTRACE_SEIZE = 0x4206
STOP_POLL_S = 0.1
# systemd usually logs an exit within this time.
JOURNAL_DELAY_S = 2


def running_services(only: "list[str] | None" = None) -> "dict[str, list[int]]":
    """The processes of each service that has any."""
    services: "dict[str, list[int]]" = {}
    for root in SERVICE_ROOTS:
        for directory, below, _ in os.walk(root):
            units = [part for part in directory.split("/") if part.endswith(".service")]
            if not units:
                below[:] = [name for name in below if only is None or name in only or name.endswith(".slice")]
                continue
            # A process of another PID namespace is listed as 0.
            for pid in filter(None, map(int, processes.read(directory + "/cgroup.procs").split())):
                services.setdefault(units[0], []).append(pid)
    # The container's service also contains podman, which clients need. The container is what descends from its first process.
    services.pop(CONTAINER_UNIT, None)
    container = [pid for pid in map(int, processes.read(CONTAINER_PID).split()) if processes.stat(pid)]
    if container and (only is None or CONTAINER_UNIT in only):
        services[CONTAINER_UNIT] = container
    return services


def choose_units(command: str, known: "list[str]", before: "set[str]", running: "set[str]") -> "list[str]":
    """Decides which of the running services a start command stands for."""
    words = {word.replace(".service", "") for word in re.findall(r"[\w.@-]+", command)}
    # `systemctl start postgresql` starts postgresql@15-main.service.
    named = {unit for unit in running if words & {unit[: -len(".service")], unit.partition("@")[0]}}
    new = {unit for unit in running - before if not unit.startswith("systemd-")}
    return sorted(running.intersection(known) or named or running & {CONTAINER_UNIT} or new)


def start_program(words: "list[str]", output: int) -> int:
    with open(os.devnull, "r+") as null:
        return spawn([null.fileno(), output, null.fileno()], lambda: os.execvp(words[0], words))


def output_of(*words: str) -> str:
    reading, writing = os.pipe()
    start_program(list(words), writing)
    os.close(writing)
    with open(reading, errors="replace") as pipe:
        return pipe.read()


class JournalFollower:
    """Copies the units' log to `output`.

    A fork renames the journal's directory, and a running journalctl then stops watching it. So each fork needs its own.
    """

    def __init__(self, units: "list[str]", output: int) -> None:
        self.command = ["journalctl", "-qa", "--boot", "-ocat", *(f"--unit={unit}" for unit in units)]
        self.output = output
        self.position = "-n100"
        self.start()

    def start(self) -> None:
        self.pid = start_program([*self.command, "--follow", self.position], self.output)

    def stop(self) -> None:
        """The next start continues from here."""
        _, found, cursor = output_of(*self.command, "-n1", "--show-cursor").rpartition("-- cursor: ")
        if found:
            self.position = "--after-cursor=" + cursor.strip()
        processes.send_signal([self.pid], signal.SIGTERM)


def systemd_messages(units: "list[str]") -> str:
    return output_of("journalctl", "-qb", "-n50", "-oshort-monotonic", "_PID=1", *(f"UNIT={unit}" for unit in units))


def has_watchdog_fired(units: "list[str]") -> bool:
    """Whether that is why the main process is ending, or has ended last."""
    _, found, later = systemd_messages(units).rpartition("Watchdog timeout")
    return bool(found) and later.count("Main process exited") <= 1


def failures_since(units: "list[str]", since: float) -> "list[int]":
    """The exit codes of the main processes that failed after this monotonic time, as a shell would report them."""
    pattern = r"(?m)^\[ *([\d.]+)\].* Main process exited, code=(\w+), status=(\d+)"
    return [
        int(status) + (0 if how == "exited" else 128)
        for at, how, status in re.findall(pattern, systemd_messages(units))
        if float(at) >= since
    ]


class StrayExits:
    """A service may start and fail between two scans. Then only the journal can tell whose exit the kernel has reported."""

    def __init__(self) -> None:
        self.codes: "set[int]" = set()
        # Older failures in the journal are the setup's, or have been judged.
        self.since = time.monotonic()
        self.due_at = float("inf")

    def note(self, code: int) -> None:
        # Reading the journal is slow, so a helper that keeps failing only causes one early look.
        if code not in self.codes:
            self.due_at = time.monotonic() + JOURNAL_DELAY_S
        self.codes.add(code)

    def take_failure(self, units: "list[str]") -> "int | None":
        """Returns a noted code that a main process of these units has failed with."""
        self.due_at = float("inf")
        if not self.codes:
            return None
        for code in failures_since(units, self.since):
            if code in self.codes:
                self.codes.clear()
                self.since = time.monotonic()
                return code
        return None


class HiddenDeaths:
    """Keeps systemd from learning that these processes have died.

    Restart=, Upholds=, OnFailure=, sockets, timers, paths and D-Bus all start a dead service again, and only a slow reload
    could turn them off. But a parent is not told of a traced child's death until the tracer lets go of it. So for systemd
    or podman, the service just keeps running. If tracing is forbidden, a restart is noticed and spoils the fault.
    """

    def __init__(self, pids: "list[int]") -> None:
        released, self.lifeline = os.pipe()
        is_ready, getting_ready = os.pipe()

        def trace() -> None:
            for pid in pids:
                ctypes.CDLL(None).ptrace(PTRACE_SEIZE, pid, None, None)
            os.close(1)
            os.read(0, 1)

        spawn([released, getting_ready], trace)
        os.close(released)
        os.close(getting_ready)
        os.read(is_ready, 1)
        os.close(is_ready)


def prepare_restart(units: "list[str]", lifeline: int) -> None:
    """Reveals the deaths once a stop is under way, so that the next start is the start command's, and a real recovery."""
    output_of("systemctl", "stop", "--no-block", "--", *units)
    os.close(lifeline)
    while "deactivating" in output_of("systemctl", "is-active", "--", *units):
        time.sleep(STOP_POLL_S)
    # This also resets the start limit.
    output_of("systemctl", "reset-failed", "--", *units)
