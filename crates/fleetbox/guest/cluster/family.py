"""Keeps the list of the server's processes, and tells its programs from their workers and helpers.

A *program* is a process that ran during the whole run without faults, and is not merely a fork of another. Later runs
recognize it by its command line.
"""

import os
import time

from . import processes

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

# Servers rewrite their command lines, some of them all the time.
COMMANDS_MAX = 4
PROGRAMS_MAX = 32
# The status of an exit arrives within this time, if it ever does.
STATUS_DELAY_S = 1
AGENT_COMMAND = processes.command_line(os.getpid())


class Process:
    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.seen_at = time.monotonic()
        self.commands: "list[str]" = []
        self.executable = ""
        self.name = ""
        self.gone_since: "float | None" = None
        # Its exit would only be a consequence of something that is known already.
        self.is_excused = False
        # Whether it had not executed a program of its own yet when `commands` was last updated.
        self.was_fork = False

    def refresh(self, is_fork: bool) -> None:
        if self.was_fork and not is_fork:
            # That was its launcher's command line. Keeping it would make later launchers count as the server.
            self.commands = []
        self.was_fork = is_fork
        command = processes.command_line(self.pid)
        if command not in (*self.commands, "", AGENT_COMMAND):
            self.commands = [*self.commands[: COMMANDS_MAX - 1], command]
            self.executable = processes.link_target(f"/proc/{self.pid}/exe")
            self.name = processes.read(f"/proc/{self.pid}/comm").decode(errors="replace").strip()


class Family:
    def __init__(self, programs: "list[dict[str, Any]]", may_be_upgraded: bool) -> None:
        self.expect(programs, may_be_upgraded)
        self.members: "dict[int, Process]" = {}
        self.strangers: "set[int]" = set()
        self.marked: "list[Process]" = []

    def expect(self, programs: "list[dict[str, Any]]", may_be_upgraded: bool) -> None:
        self.programs = programs
        self.may_be_upgraded = may_be_upgraded

    def scan(self, supervisor: "int | None", of_units: "list[int]") -> None:
        """Reads as little of /proc as it can, since that is slow in an emulated guest."""
        pids = processes.all_pids()
        self.strangers &= pids
        for pid in sorted(set(of_units) - set(self.members)):
            if processes.stat(pid):
                # It may have children that an earlier scan could not place.
                found = processes.with_descendants([pid]) if pid in self.strangers else [pid]
                self.members.update({it: Process(it) for it in found if it not in self.members})
                self.strangers.difference_update(found)
        new = {pid: processes.stat(pid) for pid in pids - self.strangers - set(self.members)}
        # Parents come first.
        for _, pid in sorted((int(fields[processes.START_TIME]), pid) for pid, fields in new.items() if fields):
            parent = int(new[pid][processes.PARENT])
            if parent == supervisor or parent in self.members:
                self.members[pid] = Process(pid)
            # If the parent has just ended, the next scan sees who has adopted the process.
            elif parent == 0 or parent in self.strangers:
                self.strangers.add(pid)
        for process in self.members.values():
            fields = processes.stat(process.pid)
            if not fields:
                process.gone_since = process.gone_since or time.monotonic()
                continue
            is_fork = bool(int(fields[processes.FLAGS]) & processes.PF_FORKNOEXEC)
            if not is_fork or int(fields[processes.PARENT]) not in self.members:
                process.refresh(is_fork)

    def living(self) -> "list[int]":
        return [pid for pid, process in self.members.items() if process.gone_since is None]

    def long_gone(self) -> "list[int]":
        before = time.monotonic() - STATUS_DELAY_S
        return [pid for pid, process in self.members.items() if process.gone_since and process.gone_since < before]

    def excuse(self, are_excused: bool) -> None:
        for process in self.members.values():
            process.is_excused = are_excused

    def is_program(self, process: Process) -> bool:
        return any(command in program["commands"] for program in self.programs for command in process.commands)

    def mark(self) -> None:
        self.marked = list(self.members.values())

    def programs_since_mark(self) -> "list[dict[str, Any]]":
        steady = [it for it in self.marked if it.commands and processes.stat(it.pid)][:PROGRAMS_MAX]
        return [self.describe(process) for process in steady]

    def describe(self, program: Process) -> "dict[str, Any]":
        workers = [it.pid for it in self.workers_of(program.pid) if it in self.marked]
        return {
            "commands": program.commands,
            "executable": program.executable,
            "serves": processes.uses_network(program.pid),
            "has_one_worker": len(workers) == 1 and processes.uses_network(workers[0]),
        }

    def workers_of(self, parent: int) -> "list[Process]":
        return [it for it in self.members.values() if not it.commands and processes.parent(it.pid) == parent]

    def was_only_worker(self, pid: int, parent: int) -> bool:
        """Such a worker is the server. Its parent only supervises it, and may have forked its successor already."""
        master = self.members.get(parent)
        known = [command for it in self.programs if it["has_one_worker"] for command in it["commands"]]
        if not master or master.is_excused or not set(master.commands).intersection(known):
            return False
        return all(it.pid == pid or time.monotonic() - it.seen_at < STATUS_DELAY_S for it in self.workers_of(parent))

    def missing_program(self) -> "str | None":
        """A restart may use other arguments, so this only compares the executables. After an upgrade, it can only count."""
        serving = [program for program in self.programs if program["serves"]]
        if self.may_be_upgraded and sum(map(processes.uses_network, self.living())) >= len(serving):
            return None
        running = [self.members[pid].executable for pid in self.living()]
        for program in serving:
            if program["executable"] not in running:
                return str(program["commands"][-1])
            running.remove(program["executable"])
        return None

    def is_copy_of_server(self, pid: int) -> bool:
        """Something else, such as cron or a client, may start the server too."""
        command = processes.command_line(pid)
        return any(program["serves"] and command in program["commands"] for program in self.programs)
