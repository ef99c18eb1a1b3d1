"""The agent's event loop, and its messages to the host."""

import json
import os
import select
import sys
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable

_poller = select.poll()
_readers: "dict[int, Callable[[], None]]" = {}
# The time at which each muted descriptor is polled again.
_muted: "dict[int, float]" = {}
_held: "list[str] | None" = None


def send(kind: str, content: object) -> None:
    line = json.dumps({kind: content}) + "\n"
    if _held is not None and kind not in ("answer", "ready"):
        _held.append(line)
        return
    sys.stdout.write(line)
    sys.stdout.flush()


def hold_messages() -> None:
    global _held
    _held = []


def release_messages() -> None:
    global _held
    sys.stdout.writelines(_held or [])
    sys.stdout.flush()
    _held = None


def answer(request: int, code: "int | None", output: bytes = b"", errors: bytes = b"") -> None:
    texts = {"output": output.decode(errors="replace"), "errors": errors.decode(errors="replace")}
    send("answer", {"id": request, "code": code, **texts})


def watch(fd: int, on_data: "Callable[[bytes], None]") -> None:
    """Passes on what arrives at `fd`, and an empty string at its end."""
    when_readable(fd, lambda: read(fd, on_data))


def when_readable(fd: int, reader: "Callable[[], None]") -> None:
    _readers[fd] = reader
    _poller.register(fd, select.POLLIN)


def forget(fd: int) -> None:
    _muted.pop(fd, None)
    if _readers.pop(fd, None):
        _poller.unregister(fd)


def mute(fd: int, seconds: float) -> None:
    """Lets data collect there, so that one wake-up handles more of it."""
    _muted[fd] = time.monotonic() + seconds
    _poller.modify(fd, 0)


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
            forget(self.fd)
            os.close(self.fd)


def read(fd: int, on_data: "Callable[[bytes], None]") -> None:
    try:
        # A pipe holds 16 pages.
        data = os.read(fd, 16 * os.sysconf("SC_PAGESIZE"))
    except BlockingIOError:
        return
    on_data(data)


def run_once(timeout_s: float) -> None:
    for fd, until in list(_muted.items()):
        left_s = until - time.monotonic()
        if left_s > 0:
            timeout_s = min(timeout_s, left_s)
        else:
            del _muted[fd]
            _poller.modify(fd, select.POLLIN)
    for fd, _ in _poller.poll(timeout_s * 1000):
        # An earlier event may have closed it.
        if fd in _readers:
            _readers[fd]()
