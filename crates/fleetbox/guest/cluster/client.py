"""A client: a shell that runs one of the user's commands at a time."""

import os
import signal

from . import events
from .login import Login, spawn
from .processes import send_signal, with_descendants

OUTPUT_BYTES_MAX = 4 << 20
ERROR_BYTES_KEPT = 500
# Busy clients must not starve the server of a small VM.
NICENESS = 10
# This client is never busy, and its read after a pause must be quicker than the server's lease.
PROBE = 0


def start_client(login: Login, number: int, script: str, fds: "list[int]") -> int:
    """Hands the descriptors over to a new shell, and returns its PID."""

    def become_client() -> None:
        os.setpgid(0, 0)
        if number != PROBE:
            os.nice(NICENESS)
        login.become_shell("-c", script)

    pid = spawn(fds, become_client)
    for fd in fds:
        os.close(fd)
    return pid


def kill_client(pid: int) -> None:
    # Programs such as timeout(1) leave the process group.
    send_signal([-pid, *with_descendants([pid])], signal.SIGKILL)


class Client:
    def __init__(self, login: Login, number: int, script: str) -> None:
        self.request: "int | None" = None
        self.is_alive = True
        self.output = bytearray()
        self.errors = b""
        self.stdout = events.Pipe(self.on_output)
        self.stderr = events.Pipe(self.on_errors)
        self.status = events.Pipe(self.on_status)
        stdin, self.input = os.pipe()
        self.pid = start_client(
            login, number, script, [stdin, self.stdout.child_end, self.stderr.child_end, self.status.child_end]
        )

    def run(self, request: int, line: str) -> None:
        self.request = request
        self.output.clear()
        self.errors = b""
        try:
            os.write(self.input, line.encode() + b"\n")
        except BrokenPipeError:
            self.on_status(b"")

    def on_output(self, data: bytes) -> None:
        self.output += data
        if len(self.output) > OUTPUT_BYTES_MAX:
            self.abort("it printed more than 4 MiB")

    def on_errors(self, data: bytes) -> None:
        self.errors = (self.errors + data)[-ERROR_BYTES_KEPT:]

    def on_status(self, line: bytes) -> None:
        if not line:
            self.abort("its shell was killed")
            return
        self.stdout.drain()
        self.stderr.drain()
        if self.request is not None:
            events.answer(self.request, int(line), bytes(self.output), self.errors)
            self.request = None

    def abort(self, why: str) -> None:
        """Ends the shell and its command. The next operation gets a new client, so that no late output reaches it."""
        if not self.is_alive:
            return
        self.is_alive = False
        kill_client(self.pid)
        os.close(self.input)
        for pipe in self.stdout, self.stderr, self.status:
            pipe.close()
        if self.request is not None:
            events.answer(self.request, None, errors=why.encode())
            self.request = None
