"""System calls and /proc files that the other modules share."""

import ctypes
import os
import re
from typing import NamedTuple

RUN_DIR = "/run/fleetbox-crash"
libc = ctypes.CDLL(None, use_errno=True)


class Failure(Exception):
    """A request cannot be carried out. The message is shown to the user."""


class Mount(NamedTuple):
    device_number: str
    root: str
    path: str
    is_writable: bool
    file_system: str
    source: str


def checked(result: int) -> int:
    """Raises the error of a failed libc call."""
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result


def read(path: str) -> str:
    with open(path, "rb") as file:
        return os.fsdecode(file.read())


def printable(path: str) -> str:
    """File names are bytes, but JSON needs valid Unicode."""
    return os.fsencode(path).decode(errors="backslashreplace")


def native(text: str) -> str:
    """Makes text from the host usable as a path or an argument in any locale."""
    return os.fsdecode(text.encode())


def is_within(path: str, directory: str) -> bool:
    return path == directory or path.startswith(directory.rstrip("/") + "/")


def run(*words: str, check: bool = True) -> str:
    """Returns the program's output. Importing `subprocess` would slow down every emulated fork."""
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
            os.dup2(writer, 1)
            if check:
                os.dup2(writer, 2)
            os.execvp(words[0], words)
        except OSError as error:
            os.write(2, f"{words[0]}: {error.strerror}".encode())
        finally:
            os._exit(127)
    os.close(writer)
    with open(reader, "rb") as pipe:
        output = os.fsdecode(pipe.read())
    if os.waitpid(child, 0)[1] != 0 and check:
        raise Failure(output.strip()[-2000:] or f"{words[0]} failed")
    return output


def mounts() -> "list[Mount]":
    found = []
    for line in read("/proc/self/mountinfo").split("\n")[:-1]:
        fields = line.split(" ")
        path = fields[4]
        if "\\" in path:
            path = re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), path)
        found.append(Mount(fields[2], fields[3], path, fields[-1].startswith("rw"), fields[-3], fields[-2]))
    return found


def process_ids() -> "set[str]":
    return {name for name in os.listdir("/proc") if name.isdigit()}


def process_name(pid: str) -> str:
    """Empty for a kernel thread or a process that has ended."""
    try:
        os.readlink(f"/proc/{pid}/exe")
        return read(f"/proc/{pid}/comm").strip()
    except OSError:
        return ""


def users_of(directory: str) -> "list[str]":
    return [f"{process_name(pid)} (pid {pid})" for pid in user_ids_of(directory)[:5]]


def user_ids_of(directory: str) -> "list[str]":
    """The processes that have something open below the directory."""
    users = []
    for pid in sorted(process_ids(), key=int):
        try:
            # Most processes are kernel threads, for which this fails at once.
            os.readlink(f"/proc/{pid}/exe")
            links = ["cwd", "exe"] + ["fd/" + fd for fd in os.listdir(f"/proc/{pid}/fd")]
            has_open = any(is_within(link_target(f"/proc/{pid}/{link}"), directory) for link in links)
            if has_open or f" {directory}/" in read(f"/proc/{pid}/maps"):
                users.append(pid)
        except OSError:
            continue
    return users


def link_target(link: str) -> str:
    try:
        return os.readlink(link)
    except OSError:
        return ""
