"""Finds processes, by their parent or by their systemd service."""

import os

CONTAINER_UNIT = "fleetbox-container.service"
CONTAINER_PID = "/run/fleetbox-container/pid"
# With cgroup v2, and with v1.
SERVICE_ROOTS = "/sys/fs/cgroup/system.slice", "/sys/fs/cgroup/systemd/system.slice"
# Fields of /proc/PID/stat, counted from the one after the name.
STATE, PARENT, START_TIME = 0, 1, 19


def read(path: str) -> bytes:
    try:
        with open(path, "rb", buffering=0) as file:
            return file.readall()
    except OSError:
        return b""


def stat(pid: int) -> "list[bytes]":
    """Empty if the process has ended."""
    fields = read(f"/proc/{pid}/stat").rpartition(b") ")[2].split()
    return fields if fields and fields[STATE] != b"Z" else []


def with_descendants(roots: "list[int]") -> "list[int]":
    """Parents come first. A parent that is signalled first cannot react to what happens to its children."""
    children: "dict[int, list[int]]" = {}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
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


def running_services() -> "dict[str, list[int]]":
    """The processes of each service that has any."""
    services: "dict[str, list[int]]" = {}
    for root in SERVICE_ROOTS:
        for directory, _, _ in os.walk(root):
            units = [part for part in directory.split("/") if part.endswith(".service")]
            # A process of another PID namespace is listed as 0.
            pids = [pid for pid in map(int, read(directory + "/cgroup.procs").split()) if pid]
            if units and pids:
                services.setdefault(units[0], []).extend(pids)
    # The container's service also contains podman, which clients need.
    services.pop(CONTAINER_UNIT, None)
    container = [pid for pid in map(int, read(CONTAINER_PID).split()) if stat(pid)]
    if container:
        services[CONTAINER_UNIT] = with_descendants(container)
    return services


def oldest(pids: "list[int]") -> int:
    def start_time(pid: int) -> float:
        fields = stat(pid)
        return float(fields[START_TIME] if fields else "inf")

    return min(sorted(pids), key=start_time)
