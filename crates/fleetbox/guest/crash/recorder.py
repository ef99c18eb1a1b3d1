"""Accompanies one run of the workload: passes on its marks, and notes which files it changed before each."""

import os
import signal

from . import channel, watch, writeback
from .commits import MISSED_COMMIT, SHARED_COMMIT, Committer
from .disk import Disk
from .mappings import MappingWatch
from .marks import MarkCollector
from .system import RUN_DIR, is_within, printable, run

STAMP = RUN_DIR + "/began"
# With more changes than this, a finding is explained without them.
CHANGES_MAX = 5000
PATH_CHARS_MAX = 1 << 19
OUTSIDE_FILES_MAX = 10


class Recorder:
    def __init__(self, disk: Disk, options: str, model: str, tracks_files: bool) -> None:
        """A recovery does not track files. Many share one agent, and a user only gets 128 fanotify groups."""
        self.disk = disk
        self.marks = MarkCollector(self.send_marks)
        self.outside = watch.OutsideWatch() if tracks_files else None
        open(STAMP, "w").close()
        disk.mount(options)
        self.writers = writeback.start(disk.mount_point) if model == "reordered" else []
        # Only the eager model promises the states between a program's steps.
        self.mappings = MappingWatch(disk.mount_point) if model == "eager" else None
        self.needs_commits = model == "eager"
        try:
            self.committer = Committer(disk) if self.needs_commits else None
        except OSError:
            self.committer = None
        self.change_count = 0
        self.path_chars = 0
        try:
            self.watch: "watch.Watch | None" = watch.Watch(disk.mount_point) if tracks_files else None
        except OSError:
            self.watch = None

    def send_marks(self, texts: "list[str]", is_awaited: bool) -> None:
        # A printed mark races with the program's next flush, so the slower work comes after it.
        channel.send("marks", {"texts": texts, "is_awaited": is_awaited})
        self.send_changes()

    def send_changes(self) -> None:
        """Sends what has happened to each file since the last call, and how the program sees that file now."""
        if self.watch is None:
            return
        merged: "dict[str, int]" = {}
        for path, events in self.watch.changes():
            merged[path] = merged.get(path, 0) | events
        self.change_count += len(merged)
        self.path_chars += sum(map(len, merged))
        has_gap = any(events & watch.OVERFLOW for events in merged.values())
        if has_gap or self.change_count > CHANGES_MAX or self.path_chars > PATH_CHARS_MAX:
            self.watch = None
            return
        channel.send("changes", [describe(path, events) for path, events in merged.items()])

    def finish(self, allowed_outside: "list[str]") -> "dict[str, object]":
        self.marks.close()
        self.marks.calls.close()
        self.send_changes()
        for writer in self.writers:
            os.kill(writer, signal.SIGKILL)
            os.waitpid(writer, 0)
        commit_gaps = self.committer.finish() if self.committer else MISSED_COMMIT
        mapped = self.mappings.finish() if self.mappings else []
        has_written = bool(run("find", self.disk.mount_point, "-cnewer", STAMP, "-print", "-quit", check=False))
        self.disk.settle()
        changes = self.outside.changes() if self.outside else []
        written = {it.path for it in changes if it.events & (watch.WRITTEN | watch.MOVED_TO)}
        allowed = [os.path.realpath(path) for path in allowed_outside]
        outside = [path for path in written if may_be_data(path) and not any(is_within(path, it) for it in allowed)]
        return {
            "has_written": has_written,
            "has_all_changes": self.watch is not None,
            "gaps": {
                "lacks_commits": self.needs_commits and bool(commit_gaps & MISSED_COMMIT),
                "has_shared_commits": bool(commit_gaps & SHARED_COMMIT),
                "lacks_flag_changes": self.committer is not None and self.committer.misses_flag_changes,
                "may_map": mapped is None,
                "mapped": [printable(path) for path in mapped or []],
            },
            "outside": [printable(path) for path in sorted(outside)[:OUTSIDE_FILES_MAX]],
        }


def describe(path: str, events: int) -> "dict[str, object]":
    try:
        status = os.lstat(path)
        now = {"inode": status.st_ino, "bytes": status.st_size}
    except OSError:
        now = None
    return {
        "path": printable(path),
        "was_created": bool(events & watch.CREATE),
        "was_written": bool(events & watch.WRITTEN),
        "was_only_closed": events == watch.CLOSE_WRITE,
        "was_renamed_here": bool(events & watch.MOVED_TO),
        "has_new_attributes": bool(events & watch.ATTRIB),
        "was_deleted": bool(events & watch.DELETE),
        "now": now,
    }


def may_be_data(path: str) -> bool:
    """Whether a file outside the recorded disk could hold data, unlike logs, caches and runtime files."""
    if not os.path.isfile(path):
        return False
    if is_within(path, watch.CONTAINER_FILES):
        path = path[len(watch.CONTAINER_FILES) :]
    if path.startswith(("/run/", "/var/run/", "/dev/", "/var/log/", "/var/cache/")) or "/.cache/" in path:
        return False
    if path.endswith((".pid", ".lock", "_history")):
        return False
    # Elsewhere a file with such a name may be a write-ahead log.
    return not (os.path.dirname(path) == "/tmp" and path.endswith(("log", ".out", ".err")))
