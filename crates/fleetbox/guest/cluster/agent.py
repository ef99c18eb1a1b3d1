"""Runs the server and the clients of one member. `src/testing/search/agent.rs` sends a JSON request on each line.

The host decides when an operation begins and when it has timed out, because faults stop and move the guest's clocks.
"""

import json
import signal
import sys
import time

from . import events
from .client import Client
from .login import Login
from .server import Server

TICK_S = 0.25


class Agent:
    """Has a method for each request."""

    def __init__(self) -> None:
        self.input = b""
        self.clients: "dict[int, Client]" = {}
        self.server: "Server | None" = None

    def configure(self, id: int, variables: "dict[str, str]", start: str, units: "list[str]", script: str) -> None:
        self.login = Login(variables)
        self.script = script
        self.server = Server(self.login, start, units)
        self.start(id)

    def start(self, id: int) -> None:
        assert self.server
        self.server.start()
        events.answer(id, 0)

    def kill(self, id: int) -> None:
        events.answer(id, 0 if self.server and self.server.kill() else 1)

    def pause(self, id: int) -> None:
        events.answer(id, 0 if self.server and self.server.send_signal(signal.SIGSTOP) else 1)

    def resume(self, id: int) -> None:
        events.answer(id, 0 if self.server and self.server.send_signal(signal.SIGCONT) else 1)

    def flush(self, id: int) -> None:
        assert self.server
        self.server.tick()
        events.answer(id, 0)

    def run(self, id: int, client: int, line: str) -> None:
        if client not in self.clients or not self.clients[client].is_alive:
            self.clients[client] = Client(self.login, self.script)
        self.clients[client].run(id, line)

    def cancel(self, id: int) -> None:
        for client in self.clients.values():
            if client.request == id:
                client.abort("it was cancelled")

    def on_input(self, data: bytes) -> None:
        if not data:
            sys.exit()
        *lines, self.input = (self.input + data).split(b"\n")
        for line in lines:
            request = json.loads(line)
            getattr(self, request.pop("request"))(**request)

    def serve(self) -> None:
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        events.watch(0, self.on_input)
        # Until now, input could have ended up in the buffer of start.py.
        events.send("ready", None)
        next_tick = 0.0
        while True:
            events.run_once(TICK_S)
            if self.server and time.monotonic() >= next_tick:
                self.server.tick()
                next_tick = time.monotonic() + TICK_S


try:
    Agent().serve()
except Exception:
    import traceback

    events.send("broken", traceback.format_exc())
