"""Opens the kernel's performance events, and reads their records. See perf_event_open(2)."""

import ctypes
import mmap
import os
import struct
from typing import Iterator, NamedTuple

from .system import checked, libc, read

PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}
CLOSE_ON_EXEC = 8

PROBE_TYPE = "/sys/bus/event_source/devices/kprobe/type"
# These fields of `struct perf_event_attr`: type, size, config, sample_period, sample_type, wakeup_events and kprobe_func.
PROBE_ATTRIBUTES = struct.Struct("=IIQQQ16xI4xQ8x")
PROBE_ON_RETURN = 1
SAMPLE_THREAD = 2

HEAD_OFFSET = 1024
TAIL_OFFSET = 1032
RECORD_HEADER = struct.Struct("=I2xH")
RECORD_LOST = 2
RECORD_SAMPLE = 9
RECORD_MMAP2 = 10


def open_event(attributes: bytes, cpu: int) -> int:
    """Opens an event for all processes on one CPU."""
    arguments = map(ctypes.c_long, (-1, cpu, -1, CLOSE_ON_EXEC))
    return checked(libc.syscall(PERF_EVENT_OPEN[os.uname().machine], attributes, *arguments))


def count_calls(function: str, cpu: int) -> int:
    """Opens a counter of the calls of a kernel function. Fails if the kernel has no kprobes, or is locked down."""
    name = ctypes.create_string_buffer(function.encode())
    attributes = PROBE_ATTRIBUTES.pack(int(read(PROBE_TYPE)), PROBE_ATTRIBUTES.size, 0, 0, 0, 0, ctypes.addressof(name))
    return open_event(attributes, cpu)


def sample_returns(function: str, cpu: int) -> int:
    """Opens an event that records the thread, and wakes its reader, whenever a kernel function returns."""
    name = ctypes.create_string_buffer(function.encode())
    sample_period = wakeup_events = 1
    fields = (PROBE_ON_RETURN, sample_period, SAMPLE_THREAD, wakeup_events, ctypes.addressof(name))
    return open_event(PROBE_ATTRIBUTES.pack(int(read(PROBE_TYPE)), PROBE_ATTRIBUTES.size, *fields), cpu)


class Record(NamedTuple):
    kind: int
    # This includes the header.
    content: bytes


class Ring:
    """The buffer in which the kernel leaves the records of an event."""

    def __init__(self, event: int, size_bytes: int) -> None:
        self.size_bytes = size_bytes
        self.memory = mmap.mmap(event, mmap.PAGESIZE + size_bytes)

    def take_records(self) -> Iterator[Record]:
        head, tail = struct.unpack_from("=QQ", self.memory, HEAD_OFFSET)
        start = mmap.PAGESIZE + tail % self.size_bytes
        queued = self.memory[start : start + head - tail]
        # The rest has wrapped around to the start of the ring.
        queued += self.memory[mmap.PAGESIZE : mmap.PAGESIZE + head - tail - len(queued)]
        self.memory[TAIL_OFFSET : TAIL_OFFSET + 8] = struct.pack("=Q", head)
        offset = 0
        while offset < len(queued):
            kind, size = RECORD_HEADER.unpack_from(queued, offset)
            yield Record(kind, queued[offset : offset + size])
            offset += size

    def close(self) -> None:
        self.memory.close()
