"""Reports what this VM notices of the faults: its clocks, its boot, its disks' flushes, and which of its peers it hears.

Each observation sends a numbered UDP beacon to every peer. `src/api/cluster/fault_plan/kinds/` draws the conclusions.
"""

import _socket
import ctypes
import struct
import time
from binascii import crc32

from . import events, processes

PORT = 1009
# The beacon's number, its sender's monotonic time, and its kind.
BEACON = struct.Struct("=QdB")
PLAIN, WANTS_ECHO, ECHO = range(3)
HEADER_BYTES = 28
ETH_P_IP = 0x0800
SO_ATTACH_FILTER = 26
# Classic BPF: accept the packet if its protocol is UDP, and its destination port is ours.
FILTER = [(0x30, 0, 0, 9), (0x15, 0, 3, 17), (0x28, 0, 0, 22), (0x15, 0, 1, PORT), (0x06, 0, 0, 128), (0x06, 0, 0, 0)]


def packet_socket() -> _socket.socket:
    """Receives the beacons before the guest's own firewall can drop them."""
    receiver = _socket.socket(_socket.AF_PACKET, _socket.SOCK_DGRAM, _socket.htons(ETH_P_IP))
    program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *line) for line in FILTER))
    receiver.setsockopt(_socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", len(FILTER), ctypes.addressof(program)))
    return receiver


def sealed(beacon: bytes) -> bytes:
    """A link may flip a bit, and the packet socket comes before UDP's own checksum."""
    return beacon + struct.pack("=I", crc32(beacon))


def flushes() -> "dict[str, int]":
    """Linux counts them since 5.5."""
    rows = [row.split() for row in processes.read("/proc/diskstats").splitlines()]
    return {
        name: sum(int(row[column]) for row in rows if len(row) > 19) for name, column in (("count", 18), ("ms", 19))
    }


class Observer:
    def __init__(self, addresses: "list[str]", own_address: str) -> None:
        self.addresses = addresses
        self.own_address = own_address
        self.boot = int(processes.read("/proc/sys/kernel/random/boot_id")[:8], 16)
        self.heard: "list[int]" = []
        self.echoes: "list[dict[str, float]]" = []
        if not addresses:
            return
        self.sender = _socket.socket(_socket.AF_INET, _socket.SOCK_DGRAM | _socket.SOCK_NONBLOCK)
        self.sender.bind((own_address, PORT))
        try:
            self.receiver = packet_socket()
        except OSError:
            self.receiver = self.sender
        self.receiver.setblocking(False)
        events.when_readable(self.receiver.fileno(), self.receive)

    def send(self, address: str, number: int, sent: float, kind: int) -> None:
        try:
            self.sender.sendto(sealed(BEACON.pack(number, sent, kind)), (address, PORT))
        except OSError:
            # The peer does not hear it, which is all that matters.
            pass

    def receive(self) -> None:
        while self.addresses:
            try:
                packet, (sender, *_) = self.receiver.recvfrom(128)
            except OSError:
                return
            if self.receiver is not self.sender:
                # A bridge floods a frame to all ports while it does not know the right one.
                if packet[16:20] != _socket.inet_aton(self.own_address):
                    continue
                sender = _socket.inet_ntoa(packet[12:16])
                packet = packet[HEADER_BYTES:]
            if sender in self.addresses and packet.startswith(sealed(packet[: BEACON.size])):
                self.on_beacon(sender, *BEACON.unpack_from(packet))

    def on_beacon(self, sender: str, number: int, sent: float, kind: int) -> None:
        if kind == ECHO:
            self.echoes.append(
                {"beacon": number, "peer": self.addresses.index(sender), "seconds": time.monotonic() - sent}
            )
        else:
            self.heard.append(number)
        if kind == WANTS_ECHO:
            self.send(sender, number, sent, ECHO)

    def observe(self, beacon: int, wants_echo: bool) -> "dict[str, object]":
        self.receive()
        for address in self.addresses:
            if address != self.own_address:
                self.send(address, beacon, time.monotonic(), WANTS_ECHO if wants_echo else PLAIN)
        seen = {"boot": self.boot, "monotonic_s": time.monotonic(), "wall_s": time.time(), "flushes": flushes()}
        seen.update(heard=self.heard, echoes=self.echoes)
        self.heard = []
        self.echoes = []
        return seen
