"""Formats, mounts and releases the recorded disk."""

import errno
import fcntl
import os
import pwd
import time

from .system import RUN_DIR, Failure, is_within, libc, mounts, run, users_of

BLKFLSBUF = 0x1261
MKFS_OPTIONS = {
    # With lazy initialisation the kernel would write the inode tables during the workload.
    "ext4": ["-qF", "-b", "4096", "-E", "lazy_itable_init=0"],
    "xfs": ["-qf"],
    "btrfs": ["-qf"],
}


class Disk:
    def __init__(self, device: str, mount_point: str, file_system: str) -> None:
        self.device = os.path.realpath(device)
        self.mount_point = os.path.realpath(mount_point)
        self.file_system = file_system

    def mounted_at(self) -> "list[str]":
        return [mount.path for mount in mounts() if mount.source == self.device]

    def forget_cache(self) -> bool:
        """Drops the device's cached blocks. Returns False if the kernel still has its file system.

        A successful umount proves nothing: a bind mount, another mount namespace or a lazy unmount keeps the file system
        alive, and the next mount would show its cached files. An exclusive open fails in all of these cases.
        """
        try:
            fd = os.open(self.device, os.O_RDONLY | os.O_EXCL)
        except OSError as error:
            if error.errno == errno.EBUSY:
                return False
            raise
        try:
            fcntl.ioctl(fd, BLKFLSBUF)
        finally:
            os.close(fd)
        return True

    def mount(self, options: str) -> None:
        if not self.forget_cache():
            raise Failure("the disk is still in use")
        arguments = map(os.fsencode, (self.device, self.mount_point, self.file_system))
        # mount(8) is slow in an emulated guest, but it parses options and explains failures.
        if options != "defaults" or libc.mount(*arguments, 0, None) != 0:
            run("mount", "-t", self.file_system, "-o", options, self.device, self.mount_point)

    def release(self, patience_s: float) -> None:
        """Removes every mount of the disk, and proves that the kernel has let go of it."""
        deadline = time.monotonic() + patience_s
        while True:
            busy = [path for path in reversed(self.mounted_at()) if libc.umount2(os.fsencode(path), 0) != 0]
            if self.forget_cache():
                return
            if time.monotonic() >= deadline:
                users = ", ".join(user for path in busy[:5] for user in users_of(path))
                raise Failure(f"the disk is in use by {users or 'a mount namespace, a loop device or a nested mount'}")
            time.sleep(0.05)

    def require_unused_mount_point(self) -> None:
        if not os.path.exists(self.mount_point):
            return
        if not os.path.isdir(self.mount_point):
            raise Failure("it is not a directory")
        for mount in mounts():
            if is_within(mount.path, self.mount_point):
                raise Failure(f"a file system is mounted at {mount.path}")
        users = users_of(self.mount_point)
        if users:
            raise Failure("it is in use by " + ", ".join(users))

    def format(self, options: str, user: str, adopt: bool, will_fill: bool) -> None:
        """Makes and mounts the file system. With `adopt`, it takes over the files, owner and mode of the directory."""
        # With blocks reserved for root, the disk would be full at different times for different users.
        no_reserve = ["-m", "0"] if will_fill and self.file_system == "ext4" else []
        run("mkfs." + self.file_system, *MKFS_OPTIONS[self.file_system], *no_reserve, self.device)
        os.makedirs(self.mount_point, exist_ok=True)
        is_unclaimed = os.stat(self.mount_point).st_uid == 0 and not os.listdir(self.mount_point)
        if adopt:
            staging = Disk(self.device, RUN_DIR + "/staging", self.file_system)
            os.makedirs(staging.mount_point, exist_ok=True)
            staging.mount(options)
            if self.file_system == "ext4":
                # Databases refuse a data directory that contains it.
                os.rmdir(staging.mount_point + "/lost+found")
            run("cp", "-a", self.mount_point + "/.", staging.mount_point)
            staging.release(patience_s=5)
        self.mount(options)
        if is_unclaimed or not adopt:
            owner = pwd.getpwnam(user)
            os.chown(self.mount_point, owner.pw_uid, owner.pw_gid)

    def settle(self) -> None:
        """Does at once what an idle kernel would do: commit the journal after 5 s, then write the data after 30 s."""
        fd = os.open(self.mount_point, os.O_RDONLY)
        try:
            os.utime(fd)
            os.fsync(fd)
            if libc.syncfs(fd) != 0:
                raise Failure("the file system cannot be synced")
        finally:
            os.close(fd)
