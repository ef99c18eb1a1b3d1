"""The agent's event loop, and its messages to the host."""

import json
import os
import select
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable

_poller = select.poll()
_readers: "dict[int, Callable[[], None]]" = {}


def send(kind: str, content: object) -> None:
    sys.stdout.write(json.dumps({kind: content}) + "\n")
    sys.stdout.flush()


def answer(request: int, code: "int | None", output: bytes = b"", errors: bytes = b"") -> None:
    texts = {"output": output.decode(errors="replace"), "errors": errors.decode(errors="replace")}
    send("answer", {"id": request, "code": code, **texts})


def watch(fd: int, on_data: "Callable[[bytes], None]") -> None:
    """Passes on what arrives at `fd`, and an empty string at its end."""
    when_readable(fd, lambda: read(fd, on_data))


def when_readable(fd: int, reader: "Callable[[], None]") -> None:
    _readers[fd] = reader
    _poller.register(fd, select.POLLIN)


class Pipe:
    """A pipe from a child process to the event loop."""

    def __init__(self, on_data: "Callable[[bytes], None]") -> None:
        self.fd, self.child_end = os.pipe()
        self.is_open = True
        self.on_data = on_data
        os.set_blocking(self.fd, False)
        watch(self.fd, self.receive)

    def receive(self, data: bytes) -> None:
        if not data:
            self.close()
        self.on_data(data)

    def drain(self) -> None:
        if self.is_open:
            read(self.fd, self.receive)

    def close(self) -> None:
        if self.is_open:
            self.is_open = False
            _poller.unregister(self.fd)
            del _readers[self.fd]
            os.close(self.fd)


def read(fd: int, on_data: "Callable[[bytes], None]") -> None:
    try:
        # A pipe holds 16 pages.
        data = os.read(fd, 16 * os.sysconf("SC_PAGESIZE"))
    except BlockingIOError:
        return
    on_data(data)


def run_once(timeout_s: float) -> None:
    for fd, _ in _poller.poll(timeout_s * 1000):
        # An earlier event may have closed it.
        if fd in _readers:
            _readers[fd]()
