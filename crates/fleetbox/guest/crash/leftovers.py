"""Undoes what a check has left in its fork, or says why the fork cannot check another state."""

import os
import stat
import time
from typing import NamedTuple

from . import watch
from .start_limits import StartLimits
from .system import RUN_DIR, Failure, mounts, process_ids, process_name, read, run

BACKUP_BYTES_MAX = 1 << 20
# Processes that logins and mounts start. systemd puts a name in parentheses until it has executed the program.
SYSTEM_PROCESSES = ("systemd", "(", "sshd")
SYSTEM_SERVICES = ("systemd-", "ssh.", "sshd", "system-ssh", "fleetbox")
PROCESS_PATIENCE_S = 0.5
SYSTEM_MOUNTS = ("/run/user/", "/run/credentials/", RUN_DIR)


class Backup(NamedTuple):
    content: bytes
    status: os.stat_result


class ChangedFiles(Failure):
    """The check has changed files that existed before it. A fork that backs them up first can restore them."""

    def __init__(self, paths: "list[str]") -> None:
        super().__init__(f"the check changes {paths[0]}")
        self.paths = paths


class Baseline:
    """A fork as it was before its first check."""

    def __init__(self, back_up: "list[str]", ignored: "list[str]") -> None:
        self.ignored = ignored
        self.backups = {}
        for path in back_up:
            if os.path.isfile(path) and os.path.getsize(path) <= BACKUP_BYTES_MAX:
                with open(path, "rb") as file:
                    self.backups[path] = Backup(file.read(), os.lstat(path))
        self.processes = process_ids()
        self.mounts = mount_paths()
        self.ipc_objects = ipc_objects()
        self.start_limits = StartLimits()
        self.files = watch.OutsideWatch()

    def restore(self) -> None:
        self.wait_for_processes()
        changed_mounts = mount_paths() ^ self.mounts
        if changed_mounts:
            raise Failure(f"the check changes the mount at {min(changed_mounts)}")
        if ipc_objects() != self.ipc_objects:
            raise Failure("the check leaves a System V IPC object")
        self.start_limits.reset()
        self.restore_files()

    def wait_for_processes(self) -> None:
        deadline = time.monotonic() + PROCESS_PATIENCE_S
        while True:
            names = [process_name(pid) for pid in process_ids() - self.processes if not is_system_process(pid)]
            running = [name for name in names if name]
            if not running:
                return
            if time.monotonic() >= deadline:
                raise Failure(f"the check leaves {running[0]} running")
            time.sleep(0.05)

    def restore_files(self) -> None:
        created: "set[str]" = set()
        changed: "set[str]" = set()
        for path, events in self.files.changes():
            if events & watch.OVERFLOW:
                raise Failure(f"the check's changes below {path} cannot be tracked")
            if path in changed or path in self.ignored or has_ancestor_in(path, created):
                continue
            exists = os.path.lexists(path)
            # A file that was both removed and created, and exists now, may have replaced an older one.
            if events & watch.CREATE and not (events & watch.REMOVED and exists):
                created.add(path)
            elif events & (watch.REMOVED | watch.MOVED_TO) or os.path.isfile(path) or os.path.isdir(path):
                changed.add(path)
        unrestored = [path for path in sorted(changed) if not self.restore_file(path)]
        if unrestored:
            raise ChangedFiles(unrestored)
        for path in filter(os.path.lexists, created):
            if stat.S_ISDIR(os.lstat(path).st_mode):
                run("rm", "-rf", "--one-file-system", path)
            else:
                os.unlink(path)
        if created or changed:
            # Skip the events of this clean-up.
            self.files.changes()

    def restore_file(self, path: str) -> bool:
        if path not in self.backups or not os.path.lexists(path):
            return False
        content, old = self.backups[path]
        now = os.lstat(path)
        if (now.st_ino, now.st_mode, now.st_uid, now.st_gid) != (old.st_ino, old.st_mode, old.st_uid, old.st_gid):
            return False
        # Not even root may use O_CREAT on another user's file in /tmp.
        with open(path, "r+b") as file:
            file.write(content)
            file.truncate()
        os.utime(path, ns=(old.st_atime_ns, old.st_mtime_ns))
        return True


def is_system_process(pid: str) -> bool:
    """Whether a new process belongs to systemd, sshd or fleetbox, rather than to a check."""
    name = process_name(pid)
    try:
        cgroups = read(f"/proc/{pid}/cgroup")
    except OSError:
        cgroups = ""
    if name in ("systemctl", "networkctl"):
        # The snapshot helper restarts timers in a new fork. It runs in the root cgroup, where systemd puts no login or service.
        return cgroups == "0::/\n"
    # A service that a check has just started still has one of systemd's names, so only its cgroup gives it away.
    service = cgroups.partition("/system.slice/")[2]
    return name.startswith(SYSTEM_PROCESSES) and (not service or service.startswith(SYSTEM_SERVICES))


def has_ancestor_in(path: str, paths: "set[str]") -> bool:
    """A path counts as its own ancestor."""
    while path and path not in paths:
        path = path.rpartition("/")[0]
    return bool(path)


def mount_paths() -> "set[str]":
    return {mount.path for mount in mounts() if not mount.path.startswith(SYSTEM_MOUNTS)}


def ipc_objects() -> "list[int]":
    tables = ("/proc/sysvipc/" + kind for kind in ("shm", "sem", "msg"))
    return [read(table).count("\n") for table in tables if os.path.exists(table)]
