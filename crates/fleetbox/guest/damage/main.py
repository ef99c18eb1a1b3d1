"""Damages one file. `src/api/vm/damage/program.rs` sends the name of a method on each line, and gets a JSON line back.

The arguments are the kind of damage, the pattern, the seed, and the devices of the VM's disks.

The damage is written through the file system. It therefore reaches the page cache and every mapping as well as the disk,
and no write-back can undo it. Only a read error needs the block layer, where the host injects it.
"""

import errno
import json
import os
import re
import sys
import time

from . import storage
from .files import BLOCK, ZEROS, Refusal, has_data, matching_files, used_blocks
from .history import History

# Only the largest files are candidates, because each has to be read.
CANDIDATES_MAX = 16
CHANGE_TIMEOUT_S = 60
EVICTION_TIMEOUT_S = 5
POLL_S = 0.2
GOLDEN_RATIO = 0x9E3779B97F4A7C15
# About the first thousand numbers from `RECOGNIZABLE_VALUES` in src/api/vm/damage/mod.rs: in decimal, and as little-endian
# and big-endian integers. With the lowest bit of a match's first byte inverted, it is a number that nobody has written.
TEST_VALUE = re.compile(rb"9(?<![1-9]9)6\d{3}(?!\d)|\x01(?<=[\x77-\x7a]\x01)\x00|\x01(?<=\x00\x01)[\x77-\x7a]")


def position(seed: int) -> float:
    """A share of a file's data. It is the middle for seed 0, and the next seeds spread evenly."""
    return ((seed * GOLDEN_RATIO + 2**63) % 2**64 >> 32) / 2**32


class Damage:
    def __init__(self, kind: str, pattern: str, seed: str, *disks: str) -> None:
        self.kind = kind
        self.pattern = pattern
        self.seed = int(seed)
        self.disks = list(disks)
        self.history: "History | None" = None
        self.aims_at_values = False

    def prepare(self) -> None:
        if self.kind == "old-block":
            self.history = History(matching_files(self.pattern))

    def prefer_test_values(self) -> None:
        """A bit at random often hits a length or an index, which a program notices even without a checksum."""
        if self.kind != "flip-bit" or self.seed % 2:
            return
        self.aims_at_values = True
        try:
            self.candidates(1)
        except Refusal:
            self.aims_at_values = False

    def is_wanted(self, block: bytes) -> object:
        return has_data(block) and (not self.aims_at_values or TEST_VALUE.search(block))

    def candidates(self, limit: int) -> "dict[str, list[int]]":
        """The files that can be damaged, with the offsets of their suitable blocks."""
        found = {}
        for path in matching_files(self.pattern):
            try:
                blocks = self.history.changed_blocks(path) if self.history else used_blocks(path, self.is_wanted)
            except FileNotFoundError:
                continue
            if blocks:
                found[path] = blocks
            if len(found) == limit:
                break
        if not found and self.history:
            raise Refusal("unchanged", "no block of its files has changed, so there is no older content")
        if not found:
            raise Refusal("no_data", "its files are empty, or contain only holes and zeros")
        return found

    def count(self) -> int:
        return len(self.candidates(CANDIDATES_MAX))

    def locate_all(self) -> None:
        """Refuses if a read error would be refused."""
        for path in self.candidates(CANDIDATES_MAX):
            with open(path, "rb", buffering=0) as file:
                storage.disk_of(file.fileno(), path, self.disks)

    def wait_for_change(self) -> None:
        deadline = time.monotonic() + CHANGE_TIMEOUT_S
        while self.history:
            try:
                self.candidates(1)
                return
            except Refusal:
                if time.monotonic() > deadline:
                    raise
            time.sleep(POLL_S)

    def apply(self) -> "dict[str, object]":
        candidates = self.candidates(min(self.seed + 1, CANDIDATES_MAX))
        self.path = list(candidates)[self.seed % len(candidates)]
        blocks = candidates[self.path]
        index, share = divmod(position(self.seed) * len(blocks), 1)
        self.offset = blocks[int(index)]
        is_read_error = self.kind == "read-error"
        with open(self.path, "rb" if is_read_error else "r+b", buffering=0) as file:
            fd = file.fileno()
            storage.require_local(fd, self.path)
            place = storage.locate(fd, self.path, self.offset, self.disks) if is_read_error else None
            if not is_read_error:
                before = os.fstat(fd)
                block = self.offset
                intact = os.pread(fd, BLOCK, block)
                self.change(fd, share)
                # A failing disk leaves the timestamps alone.
                os.utime(fd, ns=(before.st_atime_ns, before.st_mtime_ns))
                os.fsync(fd)
                if os.pread(fd, BLOCK, block) == intact:
                    raise Refusal("io", f"{self.path} reads as it did before the damage")
        return {"path": printable(self.path), "offset": self.offset, "place": place}

    def change(self, fd: int, share: float) -> None:
        """Damages the block at `self.offset`, and moves that offset to the damaged byte if it is a single one."""
        block = os.pread(fd, BLOCK, self.offset)
        replacement = self.history.block(self.path, self.offset) if self.history else ZEROS
        if replacement.startswith(block):
            raise Refusal("no_data", f"{self.path} lost the chosen data before it could be damaged")
        if self.kind in ("zero-block", "old-block"):
            os.pwrite(fd, replacement[: len(block)], self.offset)
            return
        # Zeros are often padding, which no program looks at.
        used = [index for index, byte in enumerate(block) if byte]
        bit = self.seed % 8
        if self.aims_at_values:
            used = [match.start() for match in TEST_VALUE.finditer(block)]
            bit = 0
        index = used[int(share * len(used))]
        self.offset += index
        if self.kind == "truncate":
            os.ftruncate(fd, self.offset)
        else:
            os.pwrite(fd, bytes([block[index] ^ (1 << bit)]), self.offset)

    def evict(self) -> None:
        """Drops the file from the page cache, and proves that the block can no longer be read."""
        deadline = time.monotonic() + EVICTION_TIMEOUT_S
        with open(self.path, "rb", buffering=0) as file:
            fd = file.fileno()
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)
            # A server that has just been killed may still have its mappings.
            while time.monotonic() < deadline:
                os.fsync(fd)
                os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
                try:
                    os.pread(fd, 1, self.offset)
                except OSError as error:
                    if error.errno == errno.EIO:
                        return
                    raise
                time.sleep(POLL_S)
        raise Refusal("cached", f"the block of {self.path} stays in the page cache, so reading it would not fail")


def printable(text: str) -> str:
    """JSON cannot carry a file name that is not UTF-8."""
    return os.fsencode(text).decode(errors="replace")


def serve(damage: Damage) -> None:
    for line in sys.stdin.buffer:
        try:
            answer = {"Ok": getattr(damage, line.decode().strip())()}
        except Refusal as refusal:
            answer = {"Err": {"reason": refusal.args[0], "message": printable(refusal.args[1])}}
        except OSError as error:
            answer = {"Err": {"reason": "io", "message": printable(str(error))}}
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    serve(Damage(*sys.argv[1:]))
