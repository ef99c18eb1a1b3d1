"""Tells fleetbox what a Python program, such as Ansible, reads during a setup.

A setup command has this file on its PYTHONPATH, so every interpreter imports it at startup. The pytest plugin loads it
to track a setup function. Each report waits for its answer, so that fleetbox sees a file before the program does.

It also reports where it may miss a read, such as in native code. fleetbox then counts the whole project as read.
"""

from __future__ import annotations

import _socket
import importlib.machinery
import importlib.util
import os
import posix
import sys

# The program may have modules named like those of the standard library, so this imports as few as possible.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType
    from typing import Any

# These list and probe every directory on sys.path. fleetbox's own calls report what they read.
UNTRACKED_CALLERS = ("importlib", "_frozen_importlib", "pkg_resources", "fleetbox.")
STANDARD_LIBRARY = os.path.dirname(os.__file__) + "/"
# The native code of these packages opens none of the user's files.
FILELESS_EXTENSIONS = """_brotli _cffi_backend _yaml bcrypt charset_normalizer coverage cryptography greenlet gssapi kerberos
    markupsafe msgpack nacl pydantic_core rpds selinux simplejson yaml zstandard""".split()
# Ansible reads a file itself before it passes it to one of these.
ANSIBLE_TRANSPORTS = ("ssh", "sshpass", "scp", "sftp")
# These ask programs and native libraries about the host, or pass on the environment as it is.
HOST_PROBES = ("ctypes.util", "platform", "uuid", "urllib.request", "tempfile", "shutil")
UNSEEN_EVENTS = ("os.exec", "os.spawn", "os.posix_spawn", "ctypes.dlopen", "ctypes.dlsym", "sqlite3.connect")
PROBES = ("stat", "lstat", "access", "readlink")


class ProbeWrapper:
    """The `PROBES` have no audit event. A plain function would become a method where pathlib stores it in a class."""

    def __init__(self, original: Callable[..., Any], tracker: ReadTracker) -> None:
        self.original = original
        self.tracker = tracker

    def __call__(self, path: Any, *arguments: Any, **options: Any) -> Any:
        if options.get("dir_fd") is None:
            self.tracker.report_path("Path", path, "content" if wants_details() else "existence")
        return self.original(path, *arguments, **options)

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
        # The pytest plugin gives this file a copy of `os` that no test has patched.
        self.shared_os = sys.modules["os"]
        self.probes = {name: getattr(self.shared_os, name) for name in PROBES}
        self.environ_class: Any = type(os.environb)
        # A test may have replaced `os.environ` with a dictionary.
        self.environs = [it for it in (self.shared_os.environ, os.environb) if type(it) is self.environ_class]
        self.ansible_home = os.path.expanduser(os.environ.get("ANSIBLE_HOME", "~/.ansible"))
        self.untracked = (
            STANDARD_LIBRARY,
            os.path.dirname(__file__) + "/",
            self.ansible_home + "/tmp/",
            self.ansible_home + "/cp/",
        )

    def start(self) -> None:
        sys.addaudithook(self.audit)
        vars(self.shared_os).update({name: ProbeWrapper(probe, self) for name, probe in self.probes.items()})
        for environ in self.environs:
            environ.__class__ = self.tracked_environ_class()
        self.is_active = True
        if len(self.environs) < 2:
            self.report_doubt("Unknowable", "`os.environ` has been replaced")

    def stop(self) -> None:
        self.is_active = False
        vars(self.shared_os).update(self.probes)
        for environ in self.environs:
            environ.__class__ = self.environ_class

    def tracked_environ_class(self) -> Any:
        # A copy of the environment looks up the very key objects that it got by iterating. Those lookups must not count,
        # or every setup would depend on variables such as a CI job's number.
        iterated: dict[object, object] = {}

        def iterate(environ: Any) -> Iterator[Any]:
            self.listing_environment()
            names = list(self.environ_class.__iter__(environ))
            iterated.update(zip(names, names))
            return iter(names)

        def items(environ: Any) -> Any:
            self.listing_environment()
            return self.environ_class.items(environ)

        def look_up(environ: Any, name: Any) -> Any:
            if isinstance(name, (str, bytes)) and (iterated.get(name) is not name or len(name) == 1):
                self.report_variable(os.fsdecode(name))
            return self.environ_class.__getitem__(environ, name)

        return type("_Environ", (self.environ_class,), {"__iter__": iterate, "items": items, "__getitem__": look_up})

    def listing_environment(self) -> None:
        # A copy is made by the standard library. The project's own loop may select any variable, even a CI job's.
        if is_project_frame(sys._getframe(2)):
            self.report_doubt("Unknowable", "it goes through the whole environment")
        elif not caller().startswith((*UNTRACKED_CALLERS, *HOST_PROBES, "ansible.")):
            self.send('{"Read": "Environment"}')

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not self.is_active:
            return
        if event == "open" and not caller().startswith("fleetbox."):
            self.opening(arguments[0], arguments[2])
        elif event == "os.mkdir":
            self.creating(arguments[0])
        elif event == "os.rename":
            self.opening(arguments[1], os.O_WRONLY)
        elif event == "os.link":
            self.report_path("Path", arguments[0], "content")
        elif event in ("os.listdir", "os.scandir") and not caller().startswith(UNTRACKED_CALLERS):
            self.report_path("Path", "." if arguments[0] is None else arguments[0], "content")
        elif event == "subprocess.Popen":
            self.starting([arguments[0], *arguments[1][1:]], arguments[2] or ".")
        elif event == "os.system":
            self.report_command(arguments[0], ".")
        elif event == "import":
            self.importing(arguments[0], arguments[1])
        elif event in UNSEEN_EVENTS and not caller().startswith((*UNTRACKED_CALLERS, *HOST_PROBES, "ansible.")):
            self.report_doubt("Unseen", f"fleetbox cannot see what `{event}` reads")

    def starting(self, words: list[Any], directory: Any) -> None:
        texts = [os.fsdecode(word) for word in words]
        is_transport = caller().startswith("ansible.") and os.path.basename(texts[0]) in ANSIBLE_TRANSPORTS
        if not is_transport and not caller().startswith(UNTRACKED_CALLERS + HOST_PROBES):
            self.report_command(" ".join("'" + text.replace("'", "'\\''") + "'" for text in texts), directory)

    def importing(self, name: str, extension_file: str | None) -> None:
        if extension_file:
            self.report_extension(name, extension_file)
        elif is_project_frame(sys._getframe(1).f_back):
            # An optional module, such as local settings, may appear later.
            for directory in sys.path:
                for ending in ("", ".py"):
                    self.report_path("Path", os.path.join(directory, *name.split(".")) + ending, "existence")

    def may_open_files(self, extension: str, file: str) -> bool:
        # mypyc compiles Python code, which still opens its files through Python.
        is_python = "/lib-dynload/" in file or extension.endswith("__mypyc")
        return not is_python and extension.partition(".")[0] not in FILELESS_EXTENSIONS

    def report_extension(self, name: str, file: str) -> None:
        if self.may_open_files(name, file):
            self.report_path("Path", file, "content")
            self.report_doubt("Unseen", f"fleetbox cannot see what the native module {name} reads")

    def opening(self, file: Any, flags: int) -> None:
        path = absolute(file)
        if path is None:
            return
        if flags & (os.O_WRONLY | os.O_TRUNC | os.O_EXCL):
            self.creating(path)
            self.report_path("Written", path, "content")
        elif path.endswith(".pyc") and "/__pycache__/" in path:
            directory, _, name = path.rpartition("/__pycache__/")
            self.report_path("Path", f"{directory}/{name.partition('.')[0]}.py", "content")
        # With the slash, this asks whether the path is a directory.
        elif not posix.access(path + "/", os.F_OK):
            self.report_path("Path", file, "content")
        # The audit event does not say which directory a later name is relative to.
        elif not caller().startswith(UNTRACKED_CALLERS + HOST_PROBES):
            self.report_doubt("Unseen", "it opens files through a directory's descriptor")

    def creating(self, file: Any) -> None:
        path = absolute(file)
        if path is not None and not posix.access(path, os.F_OK):
            self.report_path("Created", path, "existence")

    def is_tracked(self, path: str) -> bool:
        directory = path + "/"
        return not (is_installed(directory) or directory.startswith(self.untracked) or path == self.ansible_home)

    def report_path(self, kind: str, file: Any, extent: str) -> None:
        path = absolute(file)
        if path is not None and self.is_tracked(path):
            self.has_relative_paths |= extent == "content" and not os.path.isabs(file)
            self.send('{"Read": {"%s": {"path": %s, "extent": "%s"}}}' % (kind, json_bytes(path), extent))

    def report_variable(self, name: str) -> None:
        self.send('{"Read": {"Variable": %s}}' % json_text(name))

    def report_doubt(self, kind: str, why: str) -> None:
        self.report_path("Near", ".", "existence")
        self.send('{"Read": {"%s": %s}}' % (kind, json_text(why)))

    def report_start(self) -> None:
        """Without this report, fleetbox assumes that the program has run untracked."""
        script = sys.argv[0] if sys.argv[0].startswith("-") else absolute(sys.argv[0])
        self.send('{"Tracking": {"script": %s}}' % json_bytes(script or ""))

    def report_command(self, text: str | bytes, directory: Any) -> None:
        self.has_relative_paths |= not os.path.isabs(directory)
        action = '{"Run": {"command": %s, "directory": %s}}' % (
            json_bytes(text),
            json_bytes(absolute(directory) or "/"),
        )
        self.send(action)
        # Each start of a program needs its own tracker.
        self.reported.discard(action)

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


def is_installed(path: str) -> bool:
    return "/site-packages/" in path or "/dist-packages/" in path


def is_project_frame(frame: FrameType | None) -> bool:
    if frame is None or frame.f_globals.get("__name__", "").startswith(UNTRACKED_CALLERS):
        return False
    file = frame.f_code.co_filename
    return not is_installed(file) and not file.startswith((STANDARD_LIBRARY, "<frozen"))


def caller() -> str:
    """The name of the module on whose behalf the tracker was called."""
    helpers = (__name__, "subprocess", "os", "ctypes", "collections.abc", "_collections_abc")
    frame = sys._getframe(1)
    while frame.f_back and frame.f_globals.get("__name__") in helpers:
        frame = frame.f_back
    return str(frame.f_globals.get("__name__"))


def wants_details() -> bool:
    """Whether the project's code gets the result of a probe, rather than only whether the file exists."""
    frame = sys._getframe(1).f_back
    while frame and not is_project_frame(frame) and frame.f_code.co_name in (*PROBES, "getsize", "getmtime"):
        frame = frame.f_back
    return is_project_frame(frame)


def absolute(file: Any) -> str | None:
    """Returns None for a file descriptor, and for anything else that cannot name a file."""
    try:
        path = os.fsdecode(file)
        return path if os.path.isabs(path) else os.path.join(os.getcwd(), path)
    except (TypeError, OSError):
        return None


def json_bytes(text: str | bytes) -> str:
    return str(list(os.fsencode(text)))


def json_text(text: str) -> str:
    printable = "".join(character if character.isprintable() else "?" for character in text)
    return '"' + printable.replace("\\", "\\\\").replace('"', '\\"') + '"'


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
            tracker = ReadTracker(os.environ["FLEETBOX_SETUP_SOCKET"])
            tracker.start()
            tracker.report_start()
