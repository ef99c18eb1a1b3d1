"""Tells fleetbox what a Python program, such as Ansible, reads during a setup.

A setup command has this file on its PYTHONPATH, so every interpreter imports it at startup. The pytest plugin loads it
to track a setup function. Each report waits for its answer, so that fleetbox sees a file before the program does.
"""

from __future__ import annotations

import _socket
import importlib.machinery
import importlib.util
import os
import sys

# The program may have modules named like those of the standard library, so this imports as few as possible.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any

# These list and probe every directory on sys.path. fleetbox's own calls report what they read.
UNTRACKED_CALLERS = ("importlib", "_frozen_importlib", "pkg_resources", "fleetbox.")


class StatWrapper:
    """Python has no audit event for `os.stat`. A plain function would become a method where pathlib stores it in a class."""

    def __init__(self, original: Callable[..., os.stat_result], tracker: ReadTracker) -> None:
        self.original = original
        self.tracker = tracker

    def __call__(self, path: Any, **options: Any) -> os.stat_result:
        if options.get("dir_fd") is None:
            self.tracker.report_path("Path", path, "existence")
        return self.original(path, **options)

    # shutil looks for the function in sets such as `os.supports_dir_fd`.
    def __eq__(self, other: object) -> bool:
        return other is self or other is self.original

    def __hash__(self) -> int:
        return hash(self.original)


class ReadTracker:
    def __init__(self, socket_path: str) -> None:
        self.socket_path = socket_path
        self.is_active = False
        self.has_relative_paths = False
        self.reported: set[str] = set()
        self.stat = os.stat
        self.lstat = os.lstat
        self.environ_class = type(os.environ)
        self.ansible_home = os.path.expanduser(os.environ.get("ANSIBLE_HOME", "~/.ansible"))
        self.untracked = (
            os.path.dirname(os.__file__) + "/",
            os.path.dirname(__file__) + "/",
            self.ansible_home + "/tmp/",
            self.ansible_home + "/cp/",
        )

    def start(self) -> None:
        sys.addaudithook(self.audit)
        vars(os).update(stat=StatWrapper(self.stat, self), lstat=StatWrapper(self.lstat, self))
        os.environ.__class__ = self.tracked_environ_class()
        self.is_active = True

    def stop(self) -> None:
        self.is_active = False
        vars(os).update(stat=self.stat, lstat=self.lstat)
        os.environ.__class__ = self.environ_class

    def tracked_environ_class(self) -> Any:
        # A copy of the environment looks up the very key objects that it got by iterating. Those lookups must not count,
        # or every setup would depend on variables such as a CI job's number.
        iterated: dict[str, str] = {}

        def iterate(environ: Any) -> Iterator[str]:
            for name in self.environ_class.__iter__(environ):
                iterated[name] = name
                yield name

        def look_up(environ: Any, name: str) -> str:
            if isinstance(name, str) and name.isidentifier() and (iterated.get(name) is not name or len(name) == 1):
                self.report_variable(name)
            return self.environ_class.__getitem__(environ, name)

        return type("_Environ", (self.environ_class,), {"__iter__": iterate, "__getitem__": look_up})

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not self.is_active:
            return
        if event == "open":
            self.opening(arguments[0], arguments[2])
        elif event == "os.mkdir":
            self.creating(arguments[0])
        elif event in ("os.listdir", "os.scandir") and is_tracked_caller():
            self.report_path("Path", "." if arguments[0] is None else arguments[0], "content")
        elif event == "subprocess.Popen" and is_tracked_caller():
            words = ["'" + os.fsdecode(word).replace("'", "'\\''") + "'" for word in arguments[1]]
            self.report_command(" ".join(words), arguments[2] or ".")
        elif event == "os.system":
            self.report_command(arguments[0], ".")

    def opening(self, file: Any, flags: int) -> None:
        path = absolute(file)
        if path is None:
            return
        if flags & (os.O_WRONLY | os.O_TRUNC | os.O_EXCL):
            self.creating(path)
        elif path.endswith(".pyc") and "/__pycache__/" in path:
            directory, _, name = path.rpartition("/__pycache__/")
            self.report_path("Path", f"{directory}/{name.partition('.')[0]}.py", "content")
        # With the slash, this asks whether the path is a directory.
        elif not os.access(path + "/", os.F_OK):
            self.report_path("Path", file, "content")

    def creating(self, file: Any) -> None:
        path = absolute(file)
        if path is not None and not os.access(path, os.F_OK):
            self.report_path("Created", path, "existence")

    def is_tracked(self, path: str) -> bool:
        directory = path + "/"
        is_installed = "/site-packages/" in directory or "/dist-packages/" in directory
        return not (is_installed or directory.startswith(self.untracked) or path == self.ansible_home)

    def report_path(self, kind: str, file: Any, extent: str) -> None:
        path = absolute(file)
        if path is not None and self.is_tracked(path):
            self.has_relative_paths |= extent == "content" and not os.path.isabs(file)
            self.send('{"Read": {"%s": {"path": %s, "extent": "%s"}}}' % (kind, json_bytes(path), extent))

    def report_variable(self, name: str) -> None:
        self.send('{"Read": {"Variable": "%s"}}' % name)

    def report_command(self, text: str | bytes, directory: Any) -> None:
        place = json_bytes(absolute(directory) or "/")
        self.send('{"Run": {"command": %s, "directory": %s}}' % (json_bytes(text), place))

    def send(self, action: str) -> None:
        if not self.is_active or action in self.reported:
            return
        self.reported.add(action)
        connection = _socket.socket(_socket.AF_UNIX)
        try:
            connection.settimeout(None)
            connection.connect(self.socket_path)
            connection.sendall(('{"action": %s}\n' % action).encode())
            connection.recv(4096)
        except FileNotFoundError:
            # This process has outlived the setup.
            self.is_active = False
        finally:
            connection.close()


def is_tracked_caller() -> bool:
    frame = sys._getframe(2)
    while frame.f_back and frame.f_globals.get("__name__") == "subprocess":
        frame = frame.f_back
    return not frame.f_globals.get("__name__", "").startswith(UNTRACKED_CALLERS)


def absolute(file: Any) -> str | None:
    """Returns None for a file descriptor, and for anything else that cannot name a file."""
    try:
        path = os.fsdecode(file)
        return path if os.path.isabs(path) else os.path.join(os.getcwd(), path)
    except (TypeError, OSError):
        return None


def json_bytes(text: str | bytes) -> str:
    return str(list(os.fsencode(text)))


def run_hidden_sitecustomize() -> None:
    """This file takes the place of the one that the distribution or the user may have."""
    places = sys.path[sys.path.index(os.path.dirname(__file__)) + 1 :]
    spec = importlib.machinery.PathFinder.find_spec("sitecustomize", places)
    if spec and spec.loader:
        spec.loader.exec_module(importlib.util.module_from_spec(spec))


if __name__ == "sitecustomize":
    try:
        run_hidden_sitecustomize()
    finally:
        if "FLEETBOX_SETUP_SOCKET" in os.environ:
            ReadTracker(os.environ["FLEETBOX_SETUP_SOCKET"]).start()
