"""Tells where a file's data is stored."""

import fcntl
import os
import struct

from .files import Refusal

SECTOR = 512
# Any other type might be shared with the host or with another VM, or stores nothing.
LOCAL_TYPES = {"bcachefs", "btrfs", "exfat", "ext2", "ext3", "ext4", "f2fs", "overlay", "vfat", "xfs", "zfs"}

# From linux/fiemap.h.
FS_IOC_FIEMAP = 0xC020660B
FIEMAP_FLAG_SYNC = 1
REQUEST = struct.Struct("=QQIII4x")
EXTENT = struct.Struct("=QQ24xI12x")
# LAST, MERGED and SHARED. With any other flag, reads do not simply come from the reported place.
HARMLESS_FLAGS = 0x1 | 0x1000 | 0x2000


def read_text(path: str) -> str:
    with open(path, errors="replace") as file:
        return file.read()


def file_system_type(fd: int) -> str:
    mount = read_text(f"/proc/self/fdinfo/{fd}").partition("mnt_id:")[2].split()[0]
    for line in read_text("/proc/self/mountinfo").splitlines():
        if line.startswith(mount + " "):
            return line.partition(" - ")[2].split()[0]
    return "an unknown file system"


def require_local(fd: int, path: str) -> None:
    kind = file_system_type(fd)
    if kind not in LOCAL_TYPES:
        raise Refusal("not_local", f"{path} is on {kind}, not on one of the VM's own disks")


def unmappable(fd: int, path: str) -> Refusal:
    return Refusal("unmappable", f"the blocks of {path} on {file_system_type(fd)} cannot be mapped to a disk")


def disk_of(fd: int, path: str, disks: "list[str]") -> "dict[str, int]":
    """The index of the disk that holds the file system, and its first sector there."""
    number = os.fstat(fd).st_dev
    device = os.path.realpath(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}")
    first_sector = 0
    if os.path.exists(device + "/partition"):
        first_sector = int(read_text(device + "/start"))
        device = os.path.dirname(device)
    names = [os.path.basename(os.path.realpath(disk)) for disk in disks]
    if os.path.basename(device) not in names:
        raise unmappable(fd, path)
    return {"disk": names.index(os.path.basename(device)), "sector": first_sector}


def locate(fd: int, path: str, offset: int, disks: "list[str]") -> "dict[str, int]":
    """The index of the disk that holds this byte, and its sector there."""
    start = disk_of(fd, path, disks)
    try:
        answer = fcntl.ioctl(fd, FS_IOC_FIEMAP, REQUEST.pack(offset, 1, FIEMAP_FLAG_SYNC, 0, 1) + bytes(EXTENT.size))
    except OSError:
        raise unmappable(fd, path) from None
    _, _, _, extents, _ = REQUEST.unpack_from(answer)
    logical, physical, flags = EXTENT.unpack_from(answer, REQUEST.size)
    if extents != 1 or flags & ~HARMLESS_FLAGS:
        raise unmappable(fd, path)
    return {"disk": start["disk"], "sector": start["sector"] + (physical + offset - logical) // SECTOR}
