"""Finds the files of a mount that any process maps for writing. fanotify has no such event, but perf_event_open(2) does."""

import functools
import mmap
import os
import struct

from . import channel, perf
from .system import mounts

# A software event that counts nothing, with the flags `mmap_data` and `mmap2`.
ATTRIBUTES = struct.pack("=IIQ24xQ16x", 1, 64, 9, 1 << 17 | 1 << 23)
RING_BYTES = 1 << 20
# The device's major and minor number, the protection and the flags. The path follows.
MAPPING = struct.Struct("=40xII16xII")
PATHS_MAX = 10


class MappingWatch:
    def __init__(self, mount_point: str) -> None:
        self.device = [mount.device_number for mount in mounts() if mount.path == mount_point][-1]
        self.paths: "set[str]" = set()
        self.rings: "dict[int, perf.Ring]" = {}
        self.is_complete = True
        try:
            for cpu in os.sched_getaffinity(0):
                fd = perf.open_event(ATTRIBUTES, cpu)
                self.rings[fd] = perf.Ring(fd, RING_BYTES)
                # It becomes readable when its ring is half full.
                channel.readers[fd] = functools.partial(self.drain, self.rings[fd])
        except OSError:
            self.is_complete = False

    def drain(self, ring: perf.Ring) -> None:
        for record in ring.take_records():
            self.is_complete &= record.kind != perf.RECORD_LOST
            if record.kind == perf.RECORD_MMAP2 and len(self.paths) < PATHS_MAX:
                major, minor, protection, flags = MAPPING.unpack_from(record.content)
                if flags & mmap.MAP_SHARED and protection & mmap.PROT_WRITE and f"{major}:{minor}" == self.device:
                    self.paths.add(os.fsdecode(record.content[MAPPING.size :].split(b"\0")[0]))

    def finish(self) -> "list[str] | None":
        """Some of the mapped files, or None if it is not known whether there are any."""
        for fd, ring in self.rings.items():
            self.drain(ring)
            del channel.readers[fd]
            ring.close()
            os.close(fd)
        return sorted(self.paths) if self.paths or self.is_complete else None
