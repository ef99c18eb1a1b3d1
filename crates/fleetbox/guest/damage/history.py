"""Remembers the content of files, to bring back a block that has changed since."""

import itertools
import os

from .files import BLOCK, data_ranges, has_data

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Iterator

# The guest may have little memory: these are 16 MiB kept, and 64 MiB read.
BLOCKS_KEPT = 4096
BLOCKS_READ = 16384


def offsets_from_end(fd: int) -> "Iterator[int]":
    for part in reversed(data_ranges(fd)):
        yield from reversed(part)


class OldFile:
    def __init__(self, status: os.stat_result) -> None:
        self.status = status
        # From this offset on, a block that is missing from `blocks` was all zeros or did not exist.
        self.known_from = 0
        self.blocks: "dict[int, bytes]" = {}


class History:
    def __init__(self, files: "dict[str, os.stat_result]") -> None:
        self.files: "dict[str, OldFile]" = {}
        self.kept = 0
        self.read = 0
        # The ends of the newest files are the most likely to change again.
        for path in sorted(files, key=lambda path: -files[path].st_mtime_ns):
            try:
                self.files[path] = self.remember(path)
            except FileNotFoundError:
                continue

    def remember(self, path: str) -> OldFile:
        with open(path, "rb", buffering=0) as file:
            old = OldFile(os.fstat(file.fileno()))
            for offset in offsets_from_end(file.fileno()):
                if self.kept == BLOCKS_KEPT or self.read == BLOCKS_READ:
                    old.known_from = offset + BLOCK
                    break
                block = os.pread(file.fileno(), BLOCK, offset)
                self.read += 1
                if has_data(block):
                    old.blocks[offset] = block
                    self.kept += 1
        return old

    def block(self, path: str, offset: int) -> bytes:
        return self.files[path].blocks.get(offset, b"").ljust(BLOCK, b"\0")

    def changed_blocks(self, path: str) -> "list[int]":
        old = self.files.get(path)
        now = os.stat(path)
        if old is None or (now.st_ctime_ns == old.status.st_ctime_ns and now.st_size == old.status.st_size):
            return []
        with open(path, "rb", buffering=0) as file:
            fd = file.fileno()
            known = [
                offset for offset in itertools.islice(offsets_from_end(fd), BLOCKS_READ) if offset >= old.known_from
            ]
            return [
                offset
                for offset in reversed(known)
                if not self.block(path, offset).startswith(os.pread(fd, BLOCK, offset))
            ]
