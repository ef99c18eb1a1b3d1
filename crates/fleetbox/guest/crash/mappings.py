"""Finds the files of a mount that any process maps for writing. fanotify has no such event, but perf_event_open(2) does."""

import ctypes
import functools
import mmap
import os
import struct

from . import channel
from .system import checked, libc, mounts

PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}
CLOSE_ON_EXEC = 8
# A software event that counts nothing, with the flags `mmap_data` and `mmap2`.
ATTRIBUTES = struct.pack("=IIQ24xQ16x", 1, 64, 9, 1 << 17 | 1 << 23)
RING_BYTES = 1 << 20
HEAD_OFFSET = 1024
TAIL_OFFSET = 1032
RECORD_HEADER = struct.Struct("=I2xH")
RECORD_LOST = 2
RECORD_MMAP2 = 10
# The device's major and minor number, the protection and the flags. The path follows.
MAPPING = struct.Struct("=40xII16xII")
PATHS_MAX = 10


class MappingWatch:
    def __init__(self, mount_point: str) -> None:
        self.device = [mount.device_number for mount in mounts() if mount.path == mount_point][-1]
        self.paths: "set[str]" = set()
        self.rings: "dict[int, mmap.mmap]" = {}
        self.is_complete = True
        try:
            for cpu in os.sched_getaffinity(0):
                arguments = map(ctypes.c_long, (-1, cpu, -1, CLOSE_ON_EXEC))
                fd = checked(libc.syscall(PERF_EVENT_OPEN[os.uname().machine], ATTRIBUTES, *arguments))
                self.rings[fd] = mmap.mmap(fd, mmap.PAGESIZE + RING_BYTES)
                # It becomes readable when its ring is half full.
                channel.readers[fd] = functools.partial(self.drain, self.rings[fd])
        except OSError:
            self.is_complete = False

    def drain(self, ring: mmap.mmap) -> None:
        head, tail = struct.unpack_from("=QQ", ring, HEAD_OFFSET)
        start = mmap.PAGESIZE + tail % RING_BYTES
        records = ring[start : start + head - tail]
        records += ring[mmap.PAGESIZE : mmap.PAGESIZE + head - tail - len(records)]
        ring[TAIL_OFFSET : TAIL_OFFSET + 8] = struct.pack("=Q", head)
        offset = 0
        while offset < len(records):
            kind, size = RECORD_HEADER.unpack_from(records, offset)
            self.is_complete &= kind != RECORD_LOST
            if kind == RECORD_MMAP2 and len(self.paths) < PATHS_MAX:
                major, minor, protection, flags = MAPPING.unpack_from(records, offset)
                if flags & mmap.MAP_SHARED and protection & mmap.PROT_WRITE and f"{major}:{minor}" == self.device:
                    self.paths.add(os.fsdecode(records[offset + MAPPING.size : offset + size].split(b"\0")[0]))
            offset += size

    def finish(self) -> "list[str] | None":
        """Some of the mapped files, or None if it is not known whether there are any."""
        for fd, ring in self.rings.items():
            self.drain(ring)
            del channel.readers[fd]
            ring.close()
            os.close(fd)
        return sorted(self.paths) if self.paths or self.is_complete else None
