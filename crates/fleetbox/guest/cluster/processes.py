"""Reads the state of processes from /proc, and signals them."""

import os

# Fields of /proc/PID/stat, counted from the one after the name.
STATE, PARENT, FLAGS, THREADS, START_TIME = 0, 1, 6, 17, 19
# The process is a fork that has not executed a program of its own.
PF_FORKNOEXEC = 0x40


def read(path: str) -> bytes:
    try:
        with open(path, "rb", buffering=0) as file:
            return file.readall()
    except OSError:
        return b""


def stat(pid: int) -> "list[bytes]":
    """Empty if the process has ended. A zombie still holds its files and ports while it has other threads."""
    fields = read(f"/proc/{pid}/stat").rpartition(b") ")[2].split()
    return fields if fields and (fields[STATE] not in b"ZX" or int(fields[THREADS]) > 1) else []


def parent(pid: int) -> "int | None":
    fields = stat(pid)
    return int(fields[PARENT]) if fields else None


def all_pids() -> "set[int]":
    return set(map(int, filter(str.isdigit, os.listdir("/proc"))))


def with_descendants(roots: "list[int]") -> "list[int]":
    """Parents come first. A parent that is signalled first cannot react to what happens to its children."""
    children: "dict[int, list[int]]" = {}
    for pid in all_pids():
        fields = stat(pid)
        if fields:
            children.setdefault(int(fields[PARENT]), []).append(pid)
    found = list(roots)
    for pid in found:
        found.extend(children.pop(pid, []))
    return found


def send_signal(pids: "list[int]", number: int) -> None:
    for pid in pids:
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            pass


def command_line(pid: int) -> str:
    return read(f"/proc/{pid}/cmdline")[:1000].decode(errors="replace").replace("\0", " ").strip()


def link_target(path: str) -> str:
    try:
        return os.readlink(os.fsencode(path)).decode(errors="replace")
    except OSError:
        return ""


def uses_network(pid: int) -> bool:
    tables = (read(f"/proc/{pid}/net/{protocol}") for protocol in ("tcp", "tcp6", "udp", "udp6"))
    sockets = {f"socket:[{row.split()[9].decode()}]" for table in tables for row in table.splitlines()[1:]}
    try:
        return any(link_target(f"/proc/{pid}/fd/{fd}") in sockets for fd in os.listdir(f"/proc/{pid}/fd"))
    except OSError:
        return False


def is_awake(pid: int) -> bool:
    """A process in an uninterruptible sleep may have a pending SIGSTOP, so it does not count."""
    return stat(pid)[:1] in ([b"R"], [b"S"])


def exit_code(wait_status: int) -> int:
    """As a shell reports it."""
    return 128 + os.WTERMSIG(wait_status) if os.WIFSIGNALED(wait_status) else os.WEXITSTATUS(wait_status)


def oldest(pids: "list[int]") -> int:
    def start_time(pid: int) -> float:
        fields = stat(pid)
        return float(fields[START_TIME] if fields else "inf")

    return min(sorted(pids), key=start_time)
