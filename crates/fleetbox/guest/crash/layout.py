"""Locates the blocks of a mounted file system that are its own, so that equivalent crash states are checked once."""

import re
import struct
from typing import NamedTuple

from . import ext4
from .disk import Disk
from .system import run

# `struct xfs_dsb`: the block size, the log's start, the blocks of an allocation group, the log's blocks, and `sb_agblklog`.
XFS_SUPERBLOCK = struct.Struct(">4xI40xQ28xI8xI24xB")
# The kernel writes this copy of the superblock, but never mounts from it.
BTRFS_MIRROR = range(64 << 20, (64 << 20) + 4096)


class Chunk(NamedTuple):
    kind: str
    addresses: range
    on_disk: range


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
    found = [chunk.on_disk for chunk in btrfs_chunks(disk) if chunk.kind in ("METADATA", "SYSTEM")]
    return found if any(BTRFS_MIRROR.start in it for it in found) else [*found, BTRFS_MIRROR]


def btrfs_chunks(disk: Disk) -> "list[Chunk]":
    """Has an entry for each copy of each chunk."""
    listing = run("btrfs", "inspect-internal", "dump-tree", "-t", "chunk", disk.device, check=False)
    found = []
    for item in listing.split("CHUNK_ITEM"):
        chunk = re.match(r" (\d+)\).*\s+length (\d+) .* type (\w+)", item)
        if chunk:
            address, length = int(chunk[1]), int(chunk[2])
            for offset in map(int, re.findall(r"stripe \d+ devid \d+ offset (\d+)", item)):
                found.append(Chunk(chunk[3], range(address, address + length), range(offset, offset + length)))
    return found


def data_chunks(disk: Disk) -> "list[Chunk]":
    """Maps the addresses that a file system reports for the data of files to the disk. Only those of btrfs differ."""
    if disk.file_system == "btrfs":
        return [chunk for chunk in btrfs_chunks(disk) if chunk.kind == "DATA"]
    return [Chunk("DATA", range(1 << 62), range(1 << 62))]
