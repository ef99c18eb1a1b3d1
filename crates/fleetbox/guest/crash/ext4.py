"""Locates the journal and the fixed metadata of a mounted ext4. See Linux's Documentation/filesystems/ext4."""

import fcntl
import os
import struct

from .disk import Disk

BLOCK_BYTES = 4096
# The superblock's copy of the journal's extent tree, `s_jnl_blocks`.
JOURNAL_TREE_OFFSET = 1024 + 0x10C
EXTENT_HEADER = struct.Struct("<HH2xH4x")
EXTENT = struct.Struct("<4xHHI")
EXTENT_MAGIC = 0xF30A

# ioctl_getfsmap(2)
GETFSMAP = 0xC0C0583B
MAP_HEADER = struct.Struct("=8xII48x")
MAP_RECORD = struct.Struct("=IIQQQQ24x")
RECORDS_MAX = 4096
SPECIAL_OWNER = 0x10
OWNER_FREE = 1
OWNER_UNKNOWN = 2


def journal(disk: Disk) -> "list[range]":
    with open(disk.device, "rb") as device:
        tree = os.pread(device.fileno(), 60, JOURNAL_TREE_OFFSET)
    magic, count, depth = EXTENT_HEADER.unpack_from(tree)
    if magic != EXTENT_MAGIC or depth != 0:
        return []
    found = []
    for blocks, high, low in list(EXTENT.iter_unpack(tree[EXTENT_HEADER.size :]))[:count]:
        first = high << 32 | low
        found.append(range(first * BLOCK_BYTES, (first + blocks) * BLOCK_BYTES))
    return found


def fixed_metadata(disk: Disk) -> "list[range]":
    """Superblocks, bitmaps and inode tables. A range that is left out only costs more states."""
    lowest = bytes(MAP_RECORD.size)
    highest = MAP_RECORD.pack(2**32 - 1, 2**32 - 1, 2**64 - 1, 2**64 - 1, 2**64 - 1, 0)
    question = MAP_HEADER.pack(RECORDS_MAX, 0) + lowest + highest
    answer = bytearray(question + bytes(RECORDS_MAX * MAP_RECORD.size))
    fd = os.open(disk.mount_point, os.O_RDONLY)
    try:
        fcntl.ioctl(fd, GETFSMAP, answer)
    except OSError:
        return []
    finally:
        os.close(fd)
    count = MAP_HEADER.unpack_from(answer)[1]
    records = answer[len(question) :][: count * MAP_RECORD.size]
    return [
        range(start, start + length)
        for _, flags, start, owner, _, length in MAP_RECORD.iter_unpack(records)
        if flags & SPECIAL_OWNER and owner not in (OWNER_FREE, OWNER_UNKNOWN)
    ]
