"""Starts the user's server, signals it, and reports its output and its exit.

The start command runs below a supervisor process that adopts orphans, so the server may stay in the foreground or become
a daemon. If the command succeeds and leaves no process there, the server is a systemd service or the VM's container.
"""

import ctypes
import os
import re
import signal

from . import events, processes
from .login import Login, spawn

PR_SET_CHILD_SUBREAPER = 36
LOG_BYTES_PER_TICK = 16 << 10
# Daemons end their own helpers with these.
HARMLESS_SIGNALS = signal.SIGTERM, signal.SIGHUP, signal.SIGPIPE
STATUS_FD = 3


def wait_for_failure(command: int) -> int:
    """Returns a shell's exit code for the first child that fails, or 0 once no child is left."""
    while True:
        try:
            pid, status = os.wait()
        except ChildProcessError:
            return 0
        if os.WIFSIGNALED(status):
            if pid == command or os.WTERMSIG(status) not in HARMLESS_SIGNALS:
                return 128 + os.WTERMSIG(status)
        elif os.WEXITSTATUS(status):
            return os.WEXITSTATUS(status)


def choose_units(command: str, known: "list[str]", before: "set[str]", running: "set[str]") -> "list[str]":
    """Decides which of the running services a start command stands for."""
    words = {word.replace(".service", "") for word in re.findall(r"[\w.@-]+", command)}
    # `systemctl start postgresql` starts postgresql@15-main.service.
    named = {unit for unit in running if words & {unit[: -len(".service")], unit.partition("@")[0]}}
    new = {unit for unit in running - before if not unit.startswith("systemd-")}
    return sorted(running.intersection(known) or named or running & {processes.CONTAINER_UNIT} or new)


class Server:
    def __init__(self, login: Login, command: str, units: "list[str]") -> None:
        self.login = login
        self.command = command
        self.units = units
        self.services_before: "set[str]" = set()
        self.main_pids: "dict[str, int]" = {}
        self.supervisor: "int | None" = None
        self.status: "events.Pipe | None" = None
        self.was_killed = False
        self.log = b""
        self.output = events.Pipe(self.on_output)
        self.null = os.open(os.devnull, os.O_RDWR)

    def start(self) -> None:
        self.services_before = set(processes.running_services())
        self.status = events.Pipe(self.on_status)
        log = self.output.child_end
        self.supervisor = spawn([self.null, log, log, self.status.child_end], self.supervise)
        os.close(self.status.child_end)

    def supervise(self) -> None:
        os.setsid()
        if self.was_killed and self.units:
            # systemd ignores a start until it has noticed the kill, and refuses one beyond the start limit.
            for verb in "stop", "reset-failed":
                os.waitpid(self.systemctl(verb), 0)
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        command = spawn([0, 1, 2], lambda: self.login.become_shell("-ec", self.command))
        os.write(STATUS_FD, b"%d" % wait_for_failure(command))

    def systemctl(self, verb: str) -> int:
        null = os.open(os.devnull, os.O_RDWR)
        pid = spawn([null] * 3, lambda: os.execvp("systemctl", ["systemctl", verb, "--", *self.units]))
        os.close(null)
        return pid

    def forget_supervisor(self) -> None:
        self.supervisor = None
        if self.status:
            self.status.close()

    def on_status(self, code: bytes) -> None:
        self.forget_supervisor()
        if code == b"0":
            services = processes.running_services()
            units = choose_units(self.command, self.units, self.services_before, set(services))
            if units:
                self.units = units
                self.main_pids = {unit: processes.oldest(services[unit]) for unit in units}
                events.send("units", units)
                return
        self.output.drain()
        self.tick()
        events.send("exited", int(code or 128 + signal.SIGKILL))

    def on_output(self, data: bytes) -> None:
        self.log += data
        if len(self.log) > LOG_BYTES_PER_TICK:
            self.log = b"\n[output omitted]\n" + self.log[-LOG_BYTES_PER_TICK:]

    def tick(self) -> None:
        # The host keeps the log, because a power cut would take the end of a file.
        if self.log:
            events.send("log", self.log.decode(errors="replace"))
            self.log = b""
        for unit, pid in list(self.main_pids.items()):
            if not processes.stat(pid):
                del self.main_pids[unit]
                events.send("unit_ended", unit)

    def pids(self) -> "list[int]":
        pids = processes.with_descendants([self.supervisor])[1:] if self.supervisor else []
        services = processes.running_services() if self.units else {}
        return pids + [pid for unit in self.units for pid in services.get(unit, [])]

    def send_signal(self, number: int) -> bool:
        """Returns whether the server had any process."""
        signalled: "set[int]" = set()
        while True:
            # A process may have forked just before its signal.
            new = [pid for pid in self.pids() if pid not in signalled]
            processes.send_signal(new, number)
            signalled.update(new)
            if not new or number == signal.SIGCONT:
                return bool(signalled)

    def kill(self) -> bool:
        # A crash from just before must not pass for the kill.
        if self.status:
            self.status.drain()
        self.tick()
        # The supervisor exits with the first process, and the others could then no longer be found.
        had_processes = self.send_signal(signal.SIGSTOP)
        processes.send_signal(self.pids(), signal.SIGKILL)
        self.forget_supervisor()
        self.main_pids = {}
        self.was_killed = True
        if self.units:
            # Otherwise Restart= would end the fault early.
            self.systemctl("stop")
        return had_processes
