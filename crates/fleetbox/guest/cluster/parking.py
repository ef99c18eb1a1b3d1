"""Lets the agent, and the server below it, wait in a snapshot. In each fork, `call_spare.sh` brings it a new connection."""

import os

from . import events, processes
from .login import open_fifo

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable

# The caller's copies of its standard input and output.
CALLER_INPUT, CALLER_OUTPUT = 5, 6
MACHINE_ID_FILES = "/etc/machine-id", "/var/lib/dbus/machine-id"
JOURNALS = "/var/log/journal/", "/run/log/journal/"


def machine_id() -> str:
    return processes.read(MACHINE_ID_FILES[0]).decode().strip()


class Parking:
    def __init__(self, on_connected: "Callable[[], None]") -> None:
        self.on_connected = on_connected
        self.machine_id = machine_id()
        # The caller ends when this closes.
        self.lifeline = open_fifo("spare-lifeline")
        events.watch(open_fifo("spare-calls"), self.on_call)
        events.hold_messages()

    def on_disconnected(self) -> None:
        """A fork closes the old connection right after it has taken on its new identity."""
        events.forget(0)
        restore_machine_id(self.machine_id)

    def on_call(self, caller: bytes) -> None:
        self.on_disconnected()
        for stream, theirs, mode in (0, CALLER_INPUT, os.O_RDONLY), (1, CALLER_OUTPUT, os.O_WRONLY):
            fd = os.open(f"/proc/{int(caller)}/fd/{theirs}", mode)
            os.dup2(fd, stream)
            os.close(fd)
        self.on_connected()
        events.release_messages()


def restore_machine_id(saved: str) -> None:
    """A server may know itself by it. With a new one, the snapshot's helper would also freeze the server to restart journald."""
    of_fork = machine_id()
    if not saved or not of_fork or of_fork == saved:
        return
    for path in filter(os.path.exists, MACHINE_ID_FILES):
        with open(path, "r+") as file:
            file.write(saved)
    # journalctl only reads the directory with the current ID.
    for journal in JOURNALS:
        if os.path.isdir(journal + of_fork) and not os.path.lexists(journal + saved):
            os.symlink(of_fork, journal + saved)
