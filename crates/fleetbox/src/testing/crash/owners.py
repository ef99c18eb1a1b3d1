"""Prints, as a JSON list, the file below a directory that has each given offset of its disk."""

import fcntl
import json
import os
import struct
import sys

# Linux's Documentation/filesystems/fiemap.rst
FIEMAP = 0xC020660B
HEAD = struct.Struct("=QQIII4x")
EXTENT = struct.Struct("=QQQ32x")
AT_ONCE = 256


def extents(path: str) -> "list[range]":
    found: "list[range]" = []
    start, count = 0, AT_ONCE
    fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        while count == AT_ONCE:
            answer = bytearray(HEAD.pack(start, 1 << 62, 0, 0, AT_ONCE) + bytes(AT_ONCE * EXTENT.size))
            fcntl.ioctl(fd, FIEMAP, answer)
            count = HEAD.unpack_from(answer)[3]
            for logical, physical, length in list(EXTENT.iter_unpack(answer[HEAD.size :]))[:count]:
                found.append(range(physical, physical + length))
                start = logical + length
    finally:
        os.close(fd)
    return found


def main() -> None:
    offsets = [int(word) for word in sys.argv[2:]]
    owners: "dict[int, str]" = {}
    for directory, _, names in os.walk(sys.argv[1]):
        for path in [directory] + [os.path.join(directory, name) for name in names]:
            try:
                places = extents(path)
            except OSError:
                continue
            text = os.fsencode(path).decode(errors="replace")
            owners.update((offset, text) for place in places for offset in offsets if offset in place)
    print(json.dumps([owners.get(offset) for offset in offsets]))


main()
