"""The user's long-lived client, which reads a request on each line and prints a reply to each.

This only checks that the replies come in turn. `src/testing/search/replies.rs` reads them.
"""

import fcntl
import os
import struct
import time

from . import events, processes
from .client import ERROR_BYTES_KEPT, kill_client, start_client
from .login import Login

# The command is in a variable, because a user's `pgrep -f` would find it among the arguments.
SCRIPT = 'set -e; eval "$_fleetbox_client"'
LINE_BYTES_MAX = 4 << 20
# Loading a driver may take longer than an operation may. A client that was killed for that would never get to work.
START_S = 30
# The same for a client that is visibly at work, as on an overloaded host.
BUSY_START_S = 300
# Passing on each reply by itself would cost an emulated guest more than the operation does.
COLLECT_S = 0.04
FIONREAD = 0x541B


def is_at_work(pid: int) -> bool:
    """Whether any of its threads wants a processor, or waits for the disk."""
    try:
        threads = os.listdir(f"/proc/{pid}/task")
    except OSError:
        return False
    stats = (processes.read(f"/proc/{pid}/task/{thread}/stat") for thread in threads)
    return any(stat.rpartition(b") ")[2][:1] in (b"R", b"D") for stat in stats)


class LineClient:
    def __init__(self, login: Login, number: int, prelude: str) -> None:
        self.is_alive = True
        self.started_at = time.monotonic()
        self.bytes_sent = 0
        self.has_caught_up = False
        self.has_replied_since_send = False
        # The IDs of the requests without a reply, in order.
        self.waiting: "list[str]" = []
        self.output = bytearray()
        self.errors = b""
        self.stdout = events.Pipe(self.on_output)
        self.stderr = events.Pipe(self.on_errors)
        stdin, self.input = os.pipe()
        os.set_blocking(self.input, False)
        self.pid = start_client(login, number, prelude + SCRIPT, [stdin, self.stdout.child_end, self.stderr.child_end])

    def end_if_stuck(self) -> None:
        """The host only sends more requests once it has given up on those that are still waiting."""
        if self.waiting:
            self.stdout.drain()
        if self.waiting and not self.is_starting():
            self.abort("the client hung")

    def is_starting(self) -> bool:
        """The start includes the requests that have piled up meanwhile."""
        age_s = time.monotonic() - self.started_at
        if self.has_caught_up or age_s > BUSY_START_S:
            return False
        if self.has_replied_since_send or any(map(is_at_work, processes.with_descendants([self.pid]))):
            return True
        unread: int = struct.unpack("i", fcntl.ioctl(self.input, FIONREAD, bytes(4)))[0]
        return unread == self.bytes_sent and age_s < START_S

    def send(self, lines: str) -> None:
        self.has_replied_since_send = False
        self.waiting += [line.partition(" ")[0] for line in lines.splitlines()]
        try:
            self.bytes_sent += os.write(self.input, lines.encode())
        except OSError:
            self.abort("the client does not read its input")

    def on_output(self, data: bytes) -> None:
        self.output += data
        if not data:
            self.abort("the client exited")
        elif len(self.output) > LINE_BYTES_MAX:
            self.refuse("printed a line of more than 4 MiB")
        elif b"\n" in data:
            lines, _, self.output = self.output.rpartition(b"\n")
            self.pass_on(lines.decode(errors="replace"))

    def pass_on(self, lines: str) -> None:
        for line in lines.split("\n"):
            if not self.waiting or line.split(None, 1)[:1] != self.waiting[:1]:
                due = f"the reply to request {self.waiting[0]}" if self.waiting else "no reply"
                self.refuse(f"printed {line[:100]!r} when {due} was due")
                return
            del self.waiting[0]
        self.has_replied_since_send = True
        self.has_caught_up |= not self.waiting
        events.send("replies", lines)
        if len(self.waiting) > 1:
            events.mute(self.stdout.fd, COLLECT_S)

    def on_errors(self, data: bytes) -> None:
        self.errors = (self.errors + data)[-ERROR_BYTES_KEPT:]
        if data:
            events.mute(self.stderr.fd, COLLECT_S)

    def refuse(self, what: str) -> None:
        events.send("bad_client", what)
        self.abort("the client " + what)

    def abort(self, why: str) -> None:
        self.is_alive = False
        kill_client(self.pid)
        os.close(self.input)
        self.stderr.drain()
        self.stdout.close()
        self.stderr.close()
        # The last line of a traceback has the error.
        errors = b": ".join([why.encode(), *self.errors.strip().splitlines()[-1:]])
        for request in self.waiting:
            events.answer(int(request), None, errors=errors)
        self.waiting = []
