"""Runs the server and the clients of one member. `src/testing/search/agent.rs` sends a JSON request on each line.

The host decides when an operation begins and when it has timed out, because faults stop and move the guest's clocks.
"""

import json
import os
import signal
import sys
import time

from . import events
from .client import Client
from .login import Login
from .observer import Observer
from .server import NotApplied, Server
from .units import output_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Callable

    from .line_client import LineClient

# Observations also tick, and come a little more often.
TICK_S = 0.6
IN_CONTAINER = "/usr/local/bin/in-container"


def prepare_clock_jumps(script: "str | None") -> None:
    if script:
        # If this fails, the observer's readings show the host whether a jump was undone.
        output_of("sh", "-c", script)


class Agent:
    """Has a method for each request. Except for those of clients, the answer is what the method returns.

    Optional modules are imported when they are needed, because an emulated guest compiles them again after each boot.
    """

    def __init__(self) -> None:
        self.input = b""
        self.on_disconnected: "Callable[[], None]"
        self.clients: "dict[int, Client]" = {}
        self.line_clients: "dict[int, LineClient]" = {}
        # A VM that is not a member has none.
        self.server: "Server | None" = None

    def configure(
        self,
        variables: "dict[str, str]",
        scripts: "dict[str, str]",
        addresses: "list[str]",
        before_jump: "str | None",
        server: "dict[str, Any] | None",
        machine_id: str,
    ) -> None:
        if machine_id:
            from .parking import restore_machine_id

            restore_machine_id(machine_id)
        self.login = Login(variables)
        self.prelude = ""
        if "in_container" in scripts and os.path.exists(IN_CONTAINER) and self.login.shell[0] == "/bin/bash":
            from .container import ContainerCalls

            ContainerCalls()
            self.prelude = scripts["in_container"] + "\n"
        self.script = self.prelude + scripts["client"]
        self.observer = Observer(addresses, variables["FLEETBOX_ADDRESS"])
        prepare_clock_jumps(before_jump)
        if server:
            self.server = Server(self.login, server)
            self.server.start()

    def park(self) -> str:
        from .parking import Parking

        if self.server and self.server.journal:
            self.server.journal.stop()
        parking = Parking(self.on_connected)
        self.on_disconnected = parking.on_disconnected
        return parking.machine_id

    def resume(self, before_jump: "str | None", server: "dict[str, Any] | None") -> None:
        prepare_clock_jumps(before_jump)
        if self.server and self.server.journal:
            self.server.journal.start()
        if self.server and server:
            self.server.family.expect(server["programs"], server["may_be_upgraded"])
            self.server.tick()

    def has_started(self) -> bool:
        return not self.server or self.server.has_started()

    def awaits_container(self) -> bool:
        return self.server is not None and self.server.awaits_container()

    def to_server(self, action: str) -> None:
        if self.server:
            getattr(self.server, action)()

    def note_stall(self, is_stalled: bool) -> None:
        if self.server:
            self.server.note_stall(is_stalled)

    def list_programs(self) -> "list[dict[str, Any]]":
        return self.server.family.programs_since_mark() if self.server else []

    def observe(self, beacon: int, wants_echo: bool) -> "dict[str, object]":
        return {
            **self.observer.observe(beacon, wants_echo),
            "is_server_active": bool(self.server and self.server.is_active()),
        }

    def read_clock(self) -> float:
        return time.time()

    def move_clock(self, seconds: float) -> float:
        if seconds:
            time.clock_settime(time.CLOCK_REALTIME, time.time() + seconds)
        return time.monotonic()

    def run(self, id: int, client: int, line: str) -> None:
        if client not in self.clients or not self.clients[client].is_alive:
            self.clients[client] = Client(self.login, client, self.script)
        self.clients[client].run(id, line)

    def send_lines(self, _id: int, client: int, lines: str) -> None:
        known = self.line_clients.get(client)
        if known:
            known.end_if_stuck()
        if not known or not known.is_alive:
            from .line_client import LineClient

            self.line_clients[client] = LineClient(self.login, client, self.prelude)
        self.line_clients[client].send(lines)

    def cancel(self, id: int) -> None:
        for client in self.clients.values():
            if client.request == id:
                client.abort("it was cancelled")

    def on_input(self, data: bytes) -> None:
        if not data:
            self.on_disconnected()
        *lines, self.input = (self.input + data).split(b"\n")
        for line in lines:
            self.handle(**json.loads(line))

    def handle(self, id: int, request: str, **arguments: object) -> None:
        if request in ("run", "send_lines", "cancel"):
            getattr(self, request)(id, **arguments)
            return
        try:
            events.answer(id, 0, json.dumps(getattr(self, request)(**arguments)).encode())
        except NotApplied as error:
            events.answer(id, 1, errors=str(error).encode())

    def on_connected(self) -> None:
        self.on_disconnected = sys.exit
        events.watch(0, self.on_input)
        # Until now, input could have ended up in the buffer of start.py.
        events.send("ready", None)

    def serve(self) -> None:
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        self.on_connected()
        while True:
            events.run_once(TICK_S)
            if self.server and time.monotonic() >= self.server.ticked_at + TICK_S:
                self.server.tick()


try:
    Agent().serve()
except Exception:
    import traceback

    events.send("broken", traceback.format_exc())
