"""Finds the files that a pattern matches, and the data in them."""

import errno
import glob
import os
import stat

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, Iterator

BLOCK = 4096
ZEROS = bytes(BLOCK)
FILES_MAX = 100_000
BLOCKS_SAMPLED = 4096


class Refusal(Exception):
    """Its arguments are a reason from `DamageRefusal` in src/api/vm/damage/program.rs, and a message."""


def matching_paths(pattern: str) -> "Iterator[str]":
    # The program starts in the login user's home, but runs as root.
    for match in glob.iglob(pattern[2:] if pattern.startswith("~/") else pattern, recursive=True):
        yield match
        for directory, _, names in os.walk(match):
            yield from (os.path.join(directory, name) for name in names)


def matching_files(pattern: str) -> "dict[str, os.stat_result]":
    """The regular files, from the largest to the smallest."""
    found = {}
    for count, path in enumerate(matching_paths(pattern)):
        if count == FILES_MAX:
            raise Refusal("too_many", f"it matches more than {FILES_MAX} files")
        try:
            status = os.stat(path)
        except FileNotFoundError:
            continue
        if stat.S_ISREG(status.st_mode):
            found[os.path.realpath(path)] = status
    if not found:
        raise Refusal("no_match", "it matches no file")
    return {path: found[path] for path in sorted(found, key=lambda path: (-found[path].st_size, path))}


def data_ranges(fd: int) -> "list[range]":
    """The offsets of the blocks outside holes."""
    ranges: "list[range]" = []
    end = 0
    while True:
        try:
            start = os.lseek(fd, end, os.SEEK_DATA)
            end = os.lseek(fd, start, os.SEEK_HOLE)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return ranges
            raise
        ranges.append(range(start - start % BLOCK, end, BLOCK))


def has_data(block: bytes) -> bool:
    """Logs are often preallocated, and damage to their unused part would test nothing."""
    return not ZEROS.startswith(block)


def used_blocks(path: str, is_wanted: "Callable[[bytes], object]") -> "list[int]":
    """The offsets of the wanted blocks. Of a large file, only an even sample is read."""
    with open(path, "rb", buffering=0) as file:
        fd = file.fileno()
        ranges = data_ranges(fd)
        stride = (sum(map(len, ranges)) - 1) // BLOCKS_SAMPLED + 1
        return [offset for part in ranges for offset in part[::stride] if is_wanted(os.pread(fd, BLOCK, offset))]
