"""Compares the files of several states of the disk, and finds the files that own blocks. The lists stay in the guest."""

import bisect
import fcntl
import os
import stat
import struct
import time
import zlib
from typing import Iterator, NamedTuple

from .layout import Chunk
from .system import printable

FILES_MAX = 250_000
PATH_CHARS_MAX = 32 << 20
DIFFERENCES_MAX = 1000
# A longer path is cut in an answer.
SHOWN_PATH_CHARS = 1000

# Linux's Documentation/filesystems/fiemap.rst
FIEMAP = 0xC020660B
FIEMAP_HEADER = struct.Struct("=QQIII4x")
FIEMAP_EXTENT = struct.Struct("=QQQ16xI12x")
# The data is compressed or lies inside the metadata, so its place on the disk is not known.
FIEMAP_NOT_PLAIN = 0x8 | 0x200
EXTENTS_AT_ONCE = 64


class Content(NamedTuple):
    checksum: int
    # The position after the last byte that is not zero.
    data_end: int


class Version(NamedTuple):
    inode: int
    size: int
    changed_ns: int
    # These are only read for the files that the workload has touched.
    content: "Content | None"
    attributes_checksum: "int | None"


class Comparison:
    """List the states in this order: "before", "uncrashed", then any others."""

    def __init__(self) -> None:
        self.listings: "dict[str, dict[str, Version]]" = {}
        # Paths that could not be read in some state, so nothing is known of them or of what is below them.
        self.unreadable: "set[str]" = set()

    def add(
        self, state: str, root: str, offsets: "list[int]", chunks: "list[Chunk]", limit_s: float
    ) -> "dict[int, str] | None":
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
            version = Version(status.st_ino, size, status.st_ctime_ns, None, None)
            old = before.get(path)
            # Data can reach the disk before the inode does, so the uncrashed state decides too.
            if state == "before" or (version == old and uncrashed.get(path, old) == old):
                listing[path] = old or version
                continue
            try:
                listing[path] = version._replace(
                    content=content(path, status, deadline), attributes_checksum=attributes_checksum(path, status)
                )
                for extent in on_disk(extents(path, status), chunks) if offsets else []:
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
        previous = self.listings.get("previous", crashed)
        just_changed = {it for it in crashed.keys() | previous.keys() if not is_same(crashed.get(it), previous.get(it))}
        files = []
        for path in sorted(wanted.union(differing[:DIFFERENCES_MAX])):
            file: "dict[str, object]" = {
                "path": printable(path)[:SHOWN_PATH_CHARS],
                "differs": differs(crashed.get(path), uncrashed.get(path)),
                "has_just_changed": path in just_changed,
            }
            if path in crashed and path in uncrashed:
                file["attributes_differ"] = attributes_differ(crashed[path], uncrashed[path])
                file["unfilled_from"] = unfilled_from(crashed[path], uncrashed[path])
            for state, listing in self.listings.items():
                if path in listing:
                    file[state] = {"inode": listing[path].inode, "bytes": listing[path].size}
            files.append(file)
        return {
            "files": files,
            "differing": len(differing),
            "just_changed": len(just_changed),
            "unreadable": len(self.unreadable),
        }


def differs(one: "Version | None", other: "Version | None") -> bool:
    if one is None or other is None:
        return one != other
    return (one.size, one.content) != (other.size, other.content)


def is_same(one: "Version | None", other: "Version | None") -> bool:
    if one is None or other is None:
        return one == other
    return one.inode == other.inode and not differs(one, other)


def attributes_differ(one: Version, other: Version) -> bool:
    checksums = {one.attributes_checksum, other.attributes_checksum}
    return len(checksums) == 2 and None not in checksums


def unfilled_from(crashed: Version, uncrashed: Version) -> "int | None":
    """Where the zeros at the end of the crashed file begin, if the uncrashed file has data after that point."""
    if crashed.content and uncrashed.content:
        data_end = crashed.content.data_end
        if data_end < min(crashed.size, uncrashed.content.data_end):
            return data_end
    return None


def attributes_checksum(path: str, status: os.stat_result) -> int:
    """Covers the mode, the owner and the extended attributes."""
    names = sorted(os.listxattr(path, follow_symlinks=False))
    extended = {name: os.getxattr(path, name, follow_symlinks=False) for name in names}
    return zlib.crc32(ascii([status.st_mode, status.st_uid, status.st_gid, extended]).encode())


def content(path: str, status: os.stat_result, deadline: float) -> "Content | None":
    if stat.S_ISLNK(status.st_mode):
        return Content(zlib.crc32(os.fsencode(os.readlink(path))), status.st_size)
    if not stat.S_ISREG(status.st_mode) or status.st_size == 0:
        return None
    checksum = 0
    data_end = 0
    with open(os.open(path, os.O_RDONLY | os.O_NOATIME), "rb", buffering=0) as file:
        for piece in iter(lambda: file.read(64 << 10), b""):
            if time.monotonic() > deadline:
                raise TimeoutError
            checksum = zlib.crc32(piece, checksum)
            if piece != bytes(len(piece)):
                data_end = file.tell() - len(piece) + len(piece.rstrip(b"\0"))
    return Content(checksum, data_end)


def on_disk(extents: "list[range]", chunks: "list[Chunk]") -> "Iterator[range]":
    for extent in extents:
        for chunk in chunks:
            if extent.start in chunk.addresses:
                start = chunk.on_disk.start + extent.start - chunk.addresses.start
                yield range(start, start + len(extent))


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
            for logical, physical, length, flags in FIEMAP_EXTENT.iter_unpack(records):
                if not flags & FIEMAP_NOT_PLAIN:
                    found.append(range(physical, physical + length))
                start = logical + length
    except OSError:
        # XFS does not map directories.
        pass
    finally:
        os.close(fd)
    return found
