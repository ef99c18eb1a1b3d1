"""Hears from the kernel whenever any process executes a program or exits.

Only a parent gets an exit status, and a server's parent may be a shell, a supervisor or systemd. The structures are those
of linux/connector.h and linux/cn_proc.h.
"""

import _socket
import struct

from . import events

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable

NETLINK_CONNECTOR = 11
CN_IDX_PROC = 1
SO_RCVBUFFORCE = 33
# An nlmsghdr of type NLMSG_DONE, a cn_msg, and PROC_CN_MCAST_LISTEN.
LISTEN = struct.pack("=IHHII IIIIHH I", 40, 3, 0, 0, 0, CN_IDX_PROC, 1, 0, 0, 4, 0, 1)
# The kind, the thread and its process. An exit also has the wait status and the parent.
EVENT = struct.Struct("=36xI12xiiI8xi")
EXEC, EXIT = 2, 0x80000000
# A fork bomb must not keep the agent from its other work.
EVENTS_AT_ONCE = 1000


class ProcessEvents:
    """Stays silent if the kernel lacks CONFIG_PROC_EVENTS."""

    def __init__(self, on_exec: "Callable[[int], None]", on_exit: "Callable[[int, int, int], None]") -> None:
        self.on_exec = on_exec
        self.on_exit = on_exit
        self.socket: "_socket.socket | None" = None

    def listen(self) -> None:
        try:
            connection = _socket.socket(_socket.AF_NETLINK, _socket.SOCK_DGRAM, NETLINK_CONNECTOR)
            connection.setsockopt(_socket.SOL_SOCKET, SO_RCVBUFFORCE, 4 << 20)
            connection.bind((0, CN_IDX_PROC))
            connection.send(LISTEN)
        except OSError:
            return
        connection.setblocking(False)
        self.socket = connection
        events.when_readable(connection.fileno(), self.drain)

    def drain(self) -> None:
        if not self.socket:
            return
        for _ in range(EVENTS_AT_ONCE):
            try:
                message = self.socket.recv(256)
            except OSError:
                # If events were lost, an exit is still noticed, but without its status.
                return
            kind, thread, pid, status, parent = EVENT.unpack_from(message.ljust(EVENT.size, b"\0"))
            if kind == EXEC:
                self.on_exec(pid)
            elif kind == EXIT and thread == pid:
                self.on_exit(pid, parent, status)
