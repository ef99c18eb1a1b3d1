"""Compares the files of several states of the disk, and finds the files that own blocks. The lists stay in the guest."""

import bisect
import fcntl
import os
import stat
import struct
import time
import zlib
from typing import Iterator, NamedTuple

from .system import printable

FILES_MAX = 250_000
PATH_CHARS_MAX = 32 << 20
DIFFERENCES_MAX = 1000
# A longer path is cut in an answer.
SHOWN_PATH_CHARS = 1000

# Linux's Documentation/filesystems/fiemap.rst
FIEMAP = 0xC020660B
FIEMAP_HEADER = struct.Struct("=QQIII4x")
FIEMAP_EXTENT = struct.Struct("=QQQ32x")
EXTENTS_AT_ONCE = 64


class Version(NamedTuple):
    inode: int
    size: int
    changed_ns: int
    # Only for the files that the workload has touched.
    checksum: "int | None"


class Comparison:
    """List the states in this order: "before", "uncrashed", then any others."""

    def __init__(self) -> None:
        self.listings: "dict[str, dict[str, Version]]" = {}
        # Paths that could not be read in some state, so nothing is known of them or of what is below them.
        self.unreadable: "set[str]" = set()

    def add(self, state: str, root: str, offsets: "list[int]", limit_s: float) -> "dict[int, str] | None":
        """Lists the mounted state, and returns the owners of the sorted disk offsets, or None at a limit."""
        deadline = time.monotonic() + limit_s
        listing = self.listings[state] = {}
        before = self.listings["before"]
        uncrashed = self.listings.get("uncrashed", {})
        owners = {}
        path_chars = 0
        for path, status in self.walk(root):
            path_chars += len(path)
            if len(listing) >= FILES_MAX or path_chars > PATH_CHARS_MAX or time.monotonic() > deadline:
                return None
            size = 0 if stat.S_ISDIR(status.st_mode) else status.st_size
            version = Version(status.st_ino, size, status.st_ctime_ns, None)
            old = before.get(path)
            # Data can reach the disk before the inode does, so the uncrashed state decides too.
            if state == "before" or (version == old and uncrashed.get(path, old) == old):
                listing[path] = old or version
                continue
            try:
                listing[path] = version._replace(checksum=checksum(path, status, deadline))
                for extent in extents(path, status) if offsets else []:
                    owned = offsets[
                        bisect.bisect_left(offsets, extent.start) : bisect.bisect_left(offsets, extent.stop)
                    ]
                    owners.update(dict.fromkeys(owned, printable(path)[:SHOWN_PATH_CHARS]))
            except TimeoutError:
                return None
            except OSError:
                self.unreadable.add(path)
        return owners

    def walk(self, root: str) -> "Iterator[tuple[str, os.stat_result]]":
        pending = [root]
        while pending:
            path = pending.pop()
            try:
                status = os.lstat(path)
                if stat.S_ISDIR(status.st_mode):
                    pending.extend(f"{path}/{name}" for name in os.listdir(path))
            except OSError:
                self.unreadable.add(path)
                continue
            yield path, status

    def differences(self, also: "list[str]") -> "dict[str, object]":
        """The versions of the files that differ between "crashed" and "uncrashed", and of the paths in `also`."""
        crashed = self.listings["crashed"]
        uncrashed = self.listings["uncrashed"]
        unknown = tuple(path + "/" for path in self.unreadable)
        differing = sorted(
            path
            for path in crashed.keys() | uncrashed.keys()
            if differs(crashed.get(path), uncrashed.get(path)) and not (path + "/").startswith(unknown)
        )
        # A name that is not UTF-8 comes back from the host with backslashes, and would wrongly seem to be missing.
        wanted = {path for path in also if "\\" not in path and path not in self.unreadable}
        files = []
        for path in sorted(wanted.union(differing[:DIFFERENCES_MAX])):
            file: "dict[str, object]" = {
                "path": printable(path)[:SHOWN_PATH_CHARS],
                "differs": differs(crashed.get(path), uncrashed.get(path)),
            }
            for state, listing in self.listings.items():
                if path in listing:
                    file[state] = {"inode": listing[path].inode, "bytes": listing[path].size}
            files.append(file)
        return {"files": files, "differing": len(differing), "unreadable": len(self.unreadable)}


def differs(one: "Version | None", other: "Version | None") -> bool:
    if one is None or other is None:
        return one != other
    return (one.size, one.checksum) != (other.size, other.checksum)


def checksum(path: str, status: os.stat_result, deadline: float) -> "int | None":
    if stat.S_ISLNK(status.st_mode):
        return zlib.crc32(os.fsencode(os.readlink(path)))
    if not stat.S_ISREG(status.st_mode) or status.st_size == 0:
        return None
    value = 0
    with open(os.open(path, os.O_RDONLY | os.O_NOATIME), "rb", buffering=0) as file:
        for piece in iter(lambda: file.read(64 << 10), b""):
            if time.monotonic() > deadline:
                raise TimeoutError
            value = zlib.crc32(piece, value)
    return value


def extents(path: str, status: os.stat_result) -> "list[range]":
    found: "list[range]" = []
    if not status.st_blocks or not (stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode)):
        return found
    start = 0
    count = EXTENTS_AT_ONCE
    fd = os.open(path, os.O_RDONLY)
    try:
        while count == EXTENTS_AT_ONCE:
            question = FIEMAP_HEADER.pack(start, 1 << 62, 0, 0, EXTENTS_AT_ONCE)
            answer = bytearray(question + bytes(EXTENTS_AT_ONCE * FIEMAP_EXTENT.size))
            fcntl.ioctl(fd, FIEMAP, answer)
            count = FIEMAP_HEADER.unpack_from(answer)[3]
            records = answer[len(question) :][: count * FIEMAP_EXTENT.size]
            for logical, physical, length in FIEMAP_EXTENT.iter_unpack(records):
                found.append(range(physical, physical + length))
                start = logical + length
    except OSError:
        # XFS does not map directories.
        pass
    finally:
        os.close(fd)
    return found
