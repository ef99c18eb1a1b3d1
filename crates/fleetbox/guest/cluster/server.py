"""Starts, kills and pauses the user's server, and explains each of its exits to the host.

If the start command succeeds and leaves no process below its supervisor, the server is a systemd service or the VM's
container. An exit may become known from the kernel, the supervisor, the journal, or a scan that misses the process.
"""

import os
import signal
import time

from . import events, processes, units
from .exits import ProcessEvents
from .family import Family, Process
from .login import Login
from .supervisor import EXTRA_FD, Supervisor

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Callable

LOG_BYTES_PER_TICK = 16 << 10
# No process ends by these on purpose, not even a worker.
FATAL_SIGNALS = (
    signal.SIGABRT,
    signal.SIGBUS,
    signal.SIGFPE,
    signal.SIGILL,
    signal.SIGSEGV,
    signal.SIGSYS,
    signal.SIGTRAP,
)
# A manager such as Patroni stops its server like this. That is only wrong if the server is still gone in the end.
ORDERLY_CODES = 0, 128 + signal.SIGTERM, 128 + signal.SIGINT, 128 + signal.SIGHUP
# A daemon's launcher has the same command line, and exits within this time.
LAUNCH_S = 3
# The server's own supervisor gets this long to restart it.
REVIVAL_DELAY_S = 1
# A watchdog may still fire this long after a fault.
WATCHDOG_DELAY_S = 10
# Freeing gigabytes takes long in an emulated guest.
SIGNAL_TIMEOUT_S = 90


class NotApplied(Exception):
    """A request has not had its effect."""


def wait_until(condition: "Callable[[], bool]", otherwise: str) -> None:
    deadline = time.monotonic() + SIGNAL_TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise NotApplied(otherwise)
        time.sleep(0.01)


class Server:
    def __init__(self, login: Login, settings: "dict[str, Any]") -> None:
        self.login = login
        self.command: str = settings["start"]
        self.units: "list[str]" = settings["units"]
        self.allowed_exits: "list[int]" = settings["allowed_exits"]
        self.family = Family(settings["programs"], settings["may_be_upgraded"])
        self.supervisor: "Supervisor | None" = None
        self.services_before: "set[str]" = set()
        self.main_pids: "list[int]" = []
        self.stray_exits = units.StrayExits()
        self.hidden_deaths: "units.HiddenDeaths | None" = None
        # While the server should be dead or paused, the processes that existed when that began.
        self.pids_before_fault: "set[int] | None" = None
        self.is_killed = False
        self.has_come_back = False
        self.stalled_until = 0.0
        self.has_failed = False
        # The processes that are more than a fork of their parent.
        self.executed: "set[int]" = set()
        self.revive_at: "float | None" = None
        self.ticked_at = 0.0
        self.log = b""
        self.output = events.Pipe(self.on_output)
        self.kernel = ProcessEvents(self.on_exec, self.on_any_exit)
        if settings["is_real_guest"]:
            self.kernel.listen()
        self.journal = units.JournalFollower(self.units, self.output.child_end) if self.units else None
        if self.units and settings["has_booted"]:
            self.scan()
            # An enabled service starts long before the agent does.
            for code in units.failures_since(self.units, 0)[:1]:
                self.report(code, self.units[0], "allowed" if code in self.allowed_exits else "crash")

    def start(self) -> None:
        if self.is_killed and self.is_active():
            raise NotApplied("something else has started the killed server again")
        self.launch()

    def launch(self) -> None:
        self.scan()
        # The command may restart a service that is running already.
        self.family.excuse(True)
        self.is_killed = self.has_failed = self.has_come_back = False
        self.revive_at = self.pids_before_fault = None
        self.services_before = set() if self.units else set(units.running_services())
        lifeline = self.hidden_deaths.lifeline if self.hidden_deaths else None
        self.hidden_deaths = None

        def prepare() -> None:
            if lifeline is not None:
                units.prepare_restart(self.units, EXTRA_FD)

        self.supervisor = Supervisor(self.on_exit, self.on_no_children)
        self.supervisor.start(self.login, self.command, self.output.child_end, prepare, lifeline)
        if lifeline is not None:
            os.close(lifeline)

    def scan(self) -> None:
        services = units.running_services(self.units) if self.units else {}
        self.family.scan(
            self.supervisor.pid if self.supervisor else None, [pid for pids in services.values() for pid in pids]
        )
        if self.pids_before_fault is not None and self.revive_at is None:
            has_copy = any(map(self.family.is_copy_of_server, self.family.strangers - self.pids_before_fault))
            self.has_come_back |= has_copy or (self.is_killed and bool(self.family.living()))

    def is_active(self) -> bool:
        """Whether the server can answer, unless its watchdog is replacing it because of a fault."""
        self.tick()
        is_awake = self.revive_at is None and any(map(processes.is_awake, self.family.living()))
        return self.has_come_back or (is_awake and not (self.pids_before_fault and self.is_work_of_watchdog()))

    def has_started(self) -> bool:
        """Whether there is a server to kill. systemd would go on with a start whose command has been killed."""
        self.tick()
        is_running = bool(self.family.living()) and not self.family.missing_program()
        return self.has_failed or (is_running and not (self.units and self.supervisor))

    def awaits_container(self) -> bool:
        """Whether the start command is still running, and the container has no process yet."""
        is_starting = units.CONTAINER_UNIT in self.units and self.supervisor is not None and not self.has_failed
        return is_starting and units.CONTAINER_UNIT not in units.running_services(self.units)

    def is_work_of_watchdog(self) -> bool:
        return time.monotonic() < self.stalled_until and bool(self.units) and units.has_watchdog_fired(self.units)

    def note_stall(self, is_stalled: bool) -> None:
        self.stalled_until = float("inf") if is_stalled else time.monotonic() + WATCHDOG_DELAY_S

    def on_exec(self, pid: int) -> None:
        self.executed.add(pid)
        try:
            is_client = os.getsid(pid) == os.getsid(0)
        except OSError:
            return
        if not is_client:
            self.scan()

    def on_any_exit(self, pid: int, parent: int, status: int) -> None:
        is_fork = pid not in self.executed
        self.executed.discard(pid)
        if status and is_fork and parent not in self.family.members and parent not in self.family.strangers:
            # A daemon comes from a fork, which causes no scan.
            self.scan()
        process = self.family.members.get(pid)
        relative = process or self.family.members.get(parent)
        code = processes.exit_code(status)
        is_fatal = os.WIFSIGNALED(status) and os.WTERMSIG(status) in FATAL_SIGNALS
        if relative is None:
            # The journal also has the test's own kills.
            is_expected = code in (*ORDERLY_CODES, *self.allowed_exits, 128 + signal.SIGKILL)
            if (parent == 1 or is_fatal) and not is_expected:
                self.stray_exits.note(code)
            return
        is_server = process is not None and (pid in self.main_pids or self.family.is_program(process))
        if is_fatal and not is_server and code not in self.allowed_exits:
            # The test may allow this one, so the server is still watched.
            self.report(code, relative.name, "worker")
            is_fatal = False
        elif is_fork and not is_server and code not in ORDERLY_CODES and parent in self.family.members:
            name = self.family.members[parent].name
            if self.family.was_only_worker(pid, parent):
                self.on_server_exit(code, name)
            elif process and time.monotonic() - process.seen_at > LAUNCH_S:
                self.report(code, name, "one_of_workers")
        self.on_exit(pid, code, is_fatal)

    def on_exit(self, pid: int, code: "int | None", is_failure: bool) -> None:
        """`is_failure` says that this would be wrong for any process of the server."""
        process = self.family.members.pop(pid, None)
        # The supervisor repeats an exit that the kernel has reported.
        if (process is None and self.revive_at is not None) or (process and process.is_excused and not is_failure):
            return
        process = process or Process(pid)
        is_program = self.family.is_program(process)
        if is_failure or pid in self.main_pids or (is_program and code is not None and code not in ORDERLY_CODES):
            if not (process.is_excused and self.revive_at is not None):
                self.on_server_exit(code, process.name)
        elif is_program and time.monotonic() - process.seen_at > LAUNCH_S:
            if code in self.allowed_exits:
                self.on_server_exit(code, process.name)
            else:
                self.report(code, process.name, "orderly")

    def on_server_exit(self, code: "int | None", name: str) -> None:
        if self.has_failed:
            return
        if (code is None or code > 128) and self.is_work_of_watchdog():
            cause = "fault"
        else:
            cause = "allowed" if code in self.allowed_exits else "crash"
        self.report(code, name, cause)
        self.has_failed = cause == "crash"
        if not self.has_failed:
            self.family.excuse(True)
            self.main_pids = []
            self.revive_at = time.monotonic() + REVIVAL_DELAY_S

    def report(self, code: "int | None", name: str, cause: str) -> None:
        self.send_log()
        events.send("exited", {"code": code, "process": name, "cause": cause})

    def on_no_children(self) -> None:
        self.supervisor = None
        if self.revive_at is not None or self.has_failed:
            return
        services = units.running_services(self.units or None)
        chosen = units.choose_units(self.command, self.units, self.services_before, set(services))
        if not chosen:
            # A service that has failed at once says why in the journal.
            self.kernel.drain()
            if self.revive_at is None:
                self.on_server_exit(None if self.units else 0, "")
            return
        if not self.units:
            self.journal = units.JournalFollower(chosen, self.output.child_end)
            self.units = chosen
            events.send("units", chosen)
        self.adopt(services)

    def adopt(self, services: "dict[str, list[int]]") -> None:
        self.main_pids = [processes.oldest(services[unit]) for unit in self.units if unit in services]
        self.scan()
        for pid in self.family.living():
            self.family.members[pid].is_excused = False

    def revive(self) -> None:
        services = units.running_services(self.units) if self.units else {}
        is_back = len(services) == len(self.units) and self.family.living() and not self.family.missing_program()
        if is_back:
            self.revive_at = None
            self.adopt(services)
        else:
            self.kill_processes()
            self.launch()

    def on_output(self, data: bytes) -> None:
        self.log += data
        if len(self.log) > LOG_BYTES_PER_TICK:
            self.log = b"\n[output omitted]\n" + self.log[-LOG_BYTES_PER_TICK:]

    def send_log(self) -> None:
        """The host keeps the log, because a power cut would take the end of a file."""
        self.output.drain()
        if self.log:
            events.send("log", self.log.decode(errors="replace"))
            self.log = b""

    def mark_processes(self) -> None:
        self.scan()
        self.family.mark()

    def tick(self) -> None:
        self.ticked_at = time.monotonic()
        self.kernel.drain()
        if self.supervisor:
            self.supervisor.status.drain()
        self.send_log()
        for pid in self.family.long_gone():
            self.on_exit(pid, None, False)
        self.scan()
        if self.revive_at is not None and time.monotonic() > self.revive_at and self.pids_before_fault is None:
            self.revive()
        if time.monotonic() > self.stray_exits.due_at:
            self.explain_stray_exits()

    def explain_stray_exits(self) -> None:
        code = self.stray_exits.take_failure(self.units) if self.units else None
        if code is not None:
            self.on_server_exit(code, "")

    def require_whole(self) -> None:
        self.tick()
        self.explain_stray_exits()
        missing = self.family.missing_program()
        # A server that may exit may also be starting again right now.
        if missing and not self.has_failed and not self.allowed_exits and self.revive_at is None:
            self.report(None, missing, "crash")

    def stop_processes(self) -> "list[int]":
        """Parents come first, so that none can react to what happens to its children."""
        stopped: "list[int]" = []
        while True:
            # A process may have forked just before its signal.
            self.scan()
            new = [pid for pid in self.family.living() if pid not in stopped]
            if not new:
                return stopped
            processes.send_signal(new, signal.SIGSTOP)
            stopped += new

    def require_processes(self) -> None:
        # A crash from just before must not pass for the fault.
        self.tick()
        if not self.family.living() and self.revive_at is None and not self.has_failed:
            raise NotApplied("no server runs there")

    def pause(self) -> None:
        self.require_processes()
        stopped = self.stop_processes()
        wait_until(lambda: not any(map(processes.is_awake, stopped)), "the server does not stay stopped")
        self.pids_before_fault = processes.all_pids()

    def resume(self) -> None:
        self.pids_before_fault = None
        self.has_come_back = False
        # sudo would stop itself again if it woke up beside a stopped child.
        processes.send_signal(self.family.living()[::-1], signal.SIGCONT)

    def kill(self) -> None:
        self.require_processes()
        self.kill_processes()
        self.is_killed = True
        self.revive_at = None
        self.pids_before_fault = processes.all_pids()

    def kill_processes(self) -> None:
        """Returns once they have let go of their ports and locks."""
        pids = self.stop_processes()
        if self.units and not self.hidden_deaths:
            # The first process of a container cannot end while one of its children is traced.
            self.hidden_deaths = units.HiddenDeaths([pid for pid in pids if processes.parent(pid) not in pids])
        if self.supervisor:
            self.supervisor.status.close()
            pids.insert(0, self.supervisor.pid)
            self.supervisor = None
        processes.send_signal(pids, signal.SIGKILL)
        self.family.members.clear()
        self.main_pids = []
        wait_until(lambda: not any(map(processes.stat, pids)), "the killed server does not exit")
