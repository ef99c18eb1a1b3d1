"""Runs a setup function, and tells fleetbox what it depends on."""

import ast
import contextlib
import fnmatch
import functools
import importlib.util
import inspect
import sys
import threading
import types
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from fleetbox._command import Caller, FleetboxError
from fleetbox._fingerprint import Fingerprint, is_project_file, is_project_module
from fleetbox._outputs import SESSION_BEGAN_NS
from fleetbox._stdlib import _socket, io, json, os
from fleetbox._vm import Cluster

Namespace = dict[str, Any]

# A setup may change the globals that it uses, for example to fill a cache. This maps the fingerprint after such a setup to
# the one before it, so that the next test does not take that for a reason to run it again.
_before_setup: dict[str, dict[str, str]] = {}


class SetupFunction:
    def __init__(
        self,
        given: Callable[..., object],
        excluded: Sequence[object],
        test_files: Sequence[str],
        *,
        takes_cluster: bool,
    ) -> None:
        function = given.func if isinstance(given, functools.partial) else given
        # The name identifies the snapshot, and all closures of one function have the same name.
        if not inspect.isfunction(function) or "<" in function.__qualname__:
            hint = "pass parameters with functools.partial"
            raise FleetboxError("a setup must be a module-level function or a shell command", "usage", hint)
        # Calling one of these would do nothing, and save the VMs unprepared.
        lazy_kinds = [inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction]
        if any(is_kind(function) for is_kind in lazy_kinds):
            raise FleetboxError("a setup cannot be async or a generator", "usage")
        self._given = given
        self._function = function
        self._excluded = excluded
        self._takes_cluster = takes_cluster
        self._file = inspect.unwrap(function).__code__.co_filename
        self._is_among_tests = any(fnmatch.fnmatch(os.path.basename(self._file), pattern) for pattern in test_files)
        self._fingerprint = Fingerprint(excluded)
        parts = self._current_parts(self._fingerprint)
        self._parts = _before_setup.get(json.dumps(parts), parts)

    def _current_parts(self, fingerprint: Fingerprint) -> dict[str, str]:
        parts = {f"the function {self._function.__qualname__}": fingerprint.digest(self._function)}
        # This also covers a setup that is installed as a package.
        fingerprint.function(inspect.unwrap(self._function))
        for name, digest in fingerprint.globals.items():
            parts[f"the global {name}"] = digest
        if self._is_among_tests:
            parts[os.path.basename(self._file)] = fingerprint.digest(_source_without_tests(self._file))
        return parts

    def flags(self) -> list[str]:
        flags = [f"--setup-parts={json.dumps({name: digest})}" for name, digest in self._parts.items()]
        flags.append(f"--setup-name={self._function.__qualname__}")
        # Two modules may have a function of this name.
        flags.append(f"--setup-value=PYTEST_FLEETBOX_FILE={self._file.rpartition('/site-packages/')[2]}")
        if is_project_file(self._file) and not self._is_among_tests:
            flags.append(f"--setup-input={self._file}")
        if isinstance(self._given, functools.partial):
            fingerprint = Fingerprint()
            arguments = fingerprint.digest([self._given.args, self._given.keywords])
            if fingerprint.opaque:
                message = f"cannot tell whether a setup argument of type {fingerprint.opaque[0]} has changed"
                raise FleetboxError(message, "usage", "pass plain values, such as strings, numbers and paths")
            self._fingerprint.gaps += fingerprint.gaps
            flags.append(
                f"--setup-value=PYTEST_FLEETBOX_ARGUMENTS={fingerprint.digest([arguments, fingerprint.globals])}"
            )
        return flags

    def run(self, caller: Caller) -> None:
        __tracebackhide__ = True
        cluster = Cluster(caller)
        tracker = _load_tracker(caller)
        with _environment_for_subprocesses(caller):
            tracker.start()
            try:
                self._report_gaps(tracker)
                with _running_modules(tracker) as ran:
                    returned = self._given(cluster if self._takes_cluster else cluster[0])
                modules = [inspect.unwrap(self._function).__globals__, *ran.values()]
                _report_sources(tracker, modules, self._file if self._is_among_tests else None)
                if tracker.has_relative_paths or caller.has_relative_paths:
                    tracker.report_variable("PWD")
            finally:
                tracker.stop()
        # A decorator can hide what kind of function it wraps.
        if inspect.isawaitable(returned) or inspect.isgenerator(returned) or inspect.isasyncgen(returned):
            raise FleetboxError("a setup cannot be async or a generator", "usage")
        _before_setup[json.dumps(self._current_parts(Fingerprint(self._excluded)))] = self._parts

    def _report_gaps(self, tracker: Any) -> None:
        fingerprint = self._fingerprint
        if fingerprint.opaque:
            place = fingerprint.opaque_globals[0] if fingerprint.opaque_globals else "its defaults"
            tracker.report_doubt("Unknowable", f"fleetbox cannot compare the {fingerprint.opaque[0]} in {place}")
        if fingerprint.gaps:
            tracker.report_doubt("Unseen", fingerprint.gaps[0])
        # A native module only shows up after it may have read something, so the project must be looked at first.
        if any(tracker.may_open_files(name, file) for name, file in _native_modules().items()):
            tracker.report_path("Near", ".", "existence")


def _load_tracker(caller: Caller) -> Any:
    file = f"{caller.directory}/python/sitecustomize.py"
    module: Namespace = {"__name__": "fleetbox.tracker", "__file__": file}
    with io.open(file, "rb") as source:
        exec(compile(source.read(), file, "exec"), module)
    module.update(os=os, _socket=_socket)
    return module["ReadTracker"](caller.environment["FLEETBOX_SETUP_SOCKET"])


def _parse(file: str) -> ast.Module:
    try:
        with io.open(file, "rb") as source:
            return ast.parse(source.read())
    except (OSError, SyntaxError, ValueError):
        # It is an extension module, or someone is editing it, which makes it outdated anyway.
        return ast.parse("")


@functools.cache
def _source_without_tests(file: str) -> str:
    """If the setup uses a test after all, its fingerprint covers that."""
    return "".join(
        ast.dump(node) for node in _parse(file).body if not getattr(node, "name", "").startswith(("test", "Test"))
    )


def _native_modules() -> dict[str, str]:
    files = {name: getattr(module, "__dict__", {}).get("__file__") for name, module in list(sys.modules.items())}
    return {name: file for name, file in files.items() if isinstance(file, str) and file.endswith(".so")}


@contextlib.contextmanager
def _environment_for_subprocesses(caller: Caller) -> Iterator[None]:
    """Gives the programs that the function starts the same variables as a setup command, so their reads are tracked."""
    changes = {name: value for name, value in caller.environment.items() if name.startswith("FLEETBOX_")}
    changes["PATH"] = f"{caller.directory}/bin:{os.environ.get('PATH', os.defpath)}"
    changes["PYTHONPATH"] = f"{caller.directory}/python:{os.environ.get('PYTHONPATH', '')}".rstrip(":")
    before = {name: os.environ[name] for name in changes if name in os.environ}
    os.environ.update(changes)
    try:
        yield
    finally:
        for name in changes:
            os.environ.pop(name, None)
        os.environ.update(before)


@contextlib.contextmanager
def _running_modules(tracker: Any) -> Iterator[dict[int, Namespace]]:
    """Collects the modules whose code runs, and those that a function such as `import_module` returns."""
    modules: dict[int, Namespace] = {}

    def note(frame: types.FrameType, event: str, value: object) -> None:
        if event == "call":
            modules[id(frame.f_globals)] = frame.f_globals
        elif event == "return" and type(value) is types.ModuleType:
            modules[id(vars(value))] = vars(value)

    # A profiler that is written in C could not be restored.
    if sys.getprofile() is not None:
        tracker.report_doubt("Unseen", "a profiler hides which modules it uses")
        yield modules
        return
    of_threads = threading.getprofile()
    threading.setprofile(note)
    sys.setprofile(note)
    try:
        yield modules
    finally:
        sys.setprofile(None)
        threading.setprofile(of_threads)


def _report_sources(tracker: Any, modules: list[Namespace], test_file: str | None) -> None:
    """Reports the project's files among these modules, all that they import from the project, and their native code."""
    packages = {str(module.get("__name__")).partition(".")[0] for module in modules}
    reported = set()
    while modules:
        module = modules.pop()
        file = module.get("__file__", "")
        if file in reported or not is_project_file(file):
            continue
        reported.add(file)
        if file != test_file:
            tracker.report_path("Path", file, "content")
        if not os.access(file, os.F_OK) or os.stat(file).st_ctime_ns >= SESSION_BEGAN_NS:
            tracker.report_path("Outdated", file, "content")
        for name in _imported_names(module):
            packages.add(name.partition(".")[0])
            # Importing a module also runs the packages above it.
            while name:
                if is_project_module(sys.modules.get(name)):
                    modules.append(vars(sys.modules[name]))
                name = name.rpartition(".")[0]
    for name, file in _native_modules().items():
        if name.partition(".")[0] in packages:
            tracker.report_extension(name, file)


def _imported_names(module: Namespace) -> Iterator[str]:
    yield module.get("__name__", "")
    for node in ast.walk(_parse(module["__file__"])):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            with contextlib.suppress(ImportError):
                base = importlib.util.resolve_name("." * node.level + (node.module or ""), module.get("__package__"))
                yield from (f"{base}.{alias.name}" for alias in node.names)
