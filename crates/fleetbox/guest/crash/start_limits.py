"""Keeps the checks that share a fork from adding up to systemd's limit of five starts of a unit in ten seconds."""

import os

from .system import run

SYSTEM_RUNTIME_DIR = "/run"
USER_RUNTIME_DIRS = "/run/user"


class StartLimits:
    def __init__(self) -> None:
        self.last_starts = last_starts()

    def reset(self) -> None:
        """Most checks start no unit, and then no program needs to run."""
        before, self.last_starts = self.last_starts, last_starts()
        for directory, changed_ns in self.last_starts.items():
            if changed_ns == before.get(directory):
                continue
            if directory == SYSTEM_RUNTIME_DIR:
                run("systemctl", "reset-failed")
            else:
                # A user's manager may have ended with that user's last session.
                as_user = ["sudo", "-u", "#" + os.path.basename(directory), "env", "XDG_RUNTIME_DIR=" + directory]
                run(*as_user, "systemctl", "--user", "reset-failed", check=False)


def last_starts() -> "dict[str, int]":
    """When each service manager last started or stopped a unit, by runtime directory. It keeps a link for each."""
    users = os.listdir(USER_RUNTIME_DIRS) if os.path.isdir(USER_RUNTIME_DIRS) else []
    times_ns = {}
    for directory in [SYSTEM_RUNTIME_DIR, *(f"{USER_RUNTIME_DIRS}/{user}" for user in users)]:
        try:
            times_ns[directory] = os.stat(directory + "/systemd/units").st_mtime_ns
        except OSError:
            continue
    return times_ns
