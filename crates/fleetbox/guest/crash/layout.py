"""Locates the blocks of a mounted file system that are its own, so that equivalent crash states are checked once."""

import re
import struct

from . import ext4
from .disk import Disk
from .system import run

# `struct xfs_dsb`: the block size, the log's start, the blocks of an allocation group, the log's blocks, and `sb_agblklog`.
XFS_SUPERBLOCK = struct.Struct(">4xI40xQ28xI8xI24xB")
# The kernel writes this copy of the superblock, but never mounts from it.
BTRFS_MIRROR = range(64 << 20, (64 << 20) + 4096)


def of(disk: Disk) -> "dict[str, list[range]]":
    if disk.file_system == "xfs":
        return {"journal": [xfs_log(disk)]}
    if disk.file_system == "btrfs":
        return {"copy_on_write": btrfs_trees(disk)}
    return {"journal": ext4.journal(disk), "metadata": ext4.fixed_metadata(disk)}


def xfs_log(disk: Disk) -> range:
    with open(disk.device, "rb") as device:
        block_bytes, start, group_blocks, blocks, group_bits = XFS_SUPERBLOCK.unpack(device.read(XFS_SUPERBLOCK.size))
    group, offset = divmod(start, 1 << group_bits)
    first = group * group_blocks + offset
    return range(first * block_bytes, (first + blocks) * block_bytes)


def btrfs_trees(disk: Disk) -> "list[range]":
    """The chunks that contain only tree blocks. A chunk that is added later only costs more states."""
    listing = run("btrfs", "inspect-internal", "dump-tree", "-t", "chunk", disk.device, check=False)
    found = []
    for item in listing.split("CHUNK_ITEM"):
        chunk = re.search(r"length (\d+) .* type (METADATA|SYSTEM)\b", item)
        if chunk:
            for offset in re.findall(r"stripe \d+ devid \d+ offset (\d+)", item):
                found.append(range(int(offset), int(offset) + int(chunk[1])))
    return found if any(BTRFS_MIRROR.start in it for it in found) else [*found, BTRFS_MIRROR]
