"""Keeps the container from mistaking one of the VM's daemons for its own server. They share a network namespace.

The arguments are three lists with spaces: the ports that the container expects to own, the VM's address, and the
addresses of the other services. A connection to sshd, or to one of those ports that a daemon holds, is then refused.

Guests have no firewall tools, so this attaches a small BPF program to the unit's cgroup, which changes the port of such
a connection to 0. The program ends with the cgroup.
"""

import ctypes
import os
import socket
import struct
import sys

SSH_PORT = 22
# An IPv6 address is compared by its last 32 bits, so these include ::, ::1 and the mapped addresses.
LOCAL_ADDRESSES = ["127.0.0.1", "127.0.1.1", "0.0.0.0", "0.0.0.1"]

# These are from linux/bpf.h.
SYS_BPF = {"x86_64": 321, "aarch64": 280}
PROG_LOAD = 5
PROG_ATTACH = 8
PROG_TYPE_CGROUP_SOCK_ADDR = 18
F_ALLOW_MULTI = 2
# The offsets in `struct bpf_sock_addr`. The address depends on the hook: INET4_CONNECT or INET6_CONNECT.
ADDRESS_OFFSETS = {10: 4, 11: 20}
PORT_OFFSET = 24
TYPE_OFFSET = 32
LOAD, STORE, MOVE, SKIP_UNLESS_EQUAL, EXIT = 0x61, 0x63, 0xB7, 0x56, 0x95
# The registers.
RESULT, CONTEXT, TYPE, ADDRESS, PORT = range(5)


def instruction(code: int, target: int = 0, source: int = 0, offset: int = 0, value: int = 0) -> bytes:
    return struct.pack("<BBhI", code, source << 4 | target, offset, value)


def program(hidden: "set[tuple[str, int]]", address_offset: int) -> bytes:
    code = instruction(MOVE, RESULT, value=0)
    for register, offset in {TYPE: TYPE_OFFSET, ADDRESS: address_offset, PORT: PORT_OFFSET}.items():
        code += instruction(LOAD, register, CONTEXT, offset)
    for address, port in hidden:
        code += instruction(SKIP_UNLESS_EQUAL, TYPE, offset=3, value=socket.SOCK_STREAM)
        code += instruction(SKIP_UNLESS_EQUAL, PORT, offset=2, value=socket.htons(port))
        code += instruction(
            SKIP_UNLESS_EQUAL, ADDRESS, offset=1, value=int.from_bytes(socket.inet_aton(address), "little")
        )
        code += instruction(STORE, CONTEXT, RESULT, PORT_OFFSET)
    return code + instruction(MOVE, RESULT, value=1) + instruction(EXIT)


def bpf(command: int, attributes: bytes) -> int:
    buffer = ctypes.create_string_buffer(attributes)
    result: int = ctypes.CDLL(None, use_errno=True).syscall(
        SYS_BPF[os.uname().machine], command, buffer, len(attributes)
    )
    if result < 0:
        sys.exit(
            "fleetbox: cannot hide the VM's daemons, which needs CONFIG_CGROUP_BPF: " + os.strerror(ctypes.get_errno())
        )
    return result


def listening_ports() -> "set[int]":
    rows = []
    for path in filter(os.path.exists, ["/proc/net/tcp", "/proc/net/tcp6"]):
        with open(path) as table:
            rows += [line.split() for line in table]
    # systemd-resolved listens on 127.0.0.53 and .54, which leaves port 53 of the other addresses to the container.
    listeners = [row[1] for row in rows if row[3] == "0A" and not row[1].startswith(("3500007F:", "3600007F:"))]
    return {int(listener.rpartition(":")[2], 16) for listener in listeners}


def main() -> None:
    expected, own, peers = (argument.split() for argument in sys.argv[1:])
    ports = {SSH_PORT} | (set(map(int, expected)) & listening_ports())
    hidden = {(address, port) for address in LOCAL_ADDRESSES + own for port in ports}
    hidden |= {(address, SSH_PORT) for address in peers}
    with open("/proc/self/cgroup") as file:
        cgroup = os.open("/sys/fs/cgroup" + file.read().rpartition("::")[2].strip(), os.O_RDONLY)
    licence = ctypes.create_string_buffer(b"MIT")
    for hook, address_offset in ADDRESS_OFFSETS.items():
        code = ctypes.create_string_buffer(program(hidden, address_offset))
        fields = [PROG_TYPE_CGROUP_SOCK_ADDR, len(code) // 8, ctypes.addressof(code), ctypes.addressof(licence), hook]
        loaded = bpf(PROG_LOAD, struct.pack("<IIQQ44xI", *fields))
        bpf(PROG_ATTACH, struct.pack("<4I", cgroup, loaded, hook, F_ALLOW_MULTI))


if __name__ == "__main__":
    main()
