"""Runs a setup function, and tells fleetbox what it depends on."""

import ast
import contextlib
import functools
import importlib.util
import inspect
import json
import os
import runpy
import sys
import time
import types
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from fleetbox._command import Caller, FleetboxError
from fleetbox._fingerprint import Fingerprint, is_project_file, is_project_module
from fleetbox._vm import Cluster

# pytest loads its plugins before it imports the project.
SESSION_BEGAN_NS = time.time_ns()
Namespace = dict[str, Any]

# A setup may change the globals that it uses, for example to fill a cache. This maps the fingerprint after such a setup to
# the one before it, so that the next test does not take that for a reason to run it again.
_before_setup: dict[str, dict[str, str]] = {}


class SetupFunction:
    def __init__(self, given: Callable[..., object], excluded: Sequence[object], *, takes_cluster: bool) -> None:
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
        parts = self._current_parts()
        self._parts = _before_setup.get(json.dumps(parts), parts)

    def _current_parts(self) -> dict[str, str]:
        fingerprint = Fingerprint()
        parts = {f"the function {self._function.__qualname__}": fingerprint.digest(self._function)}
        # This also covers a setup that is installed as a package.
        fingerprint.function(inspect.unwrap(self._function))
        for name, digest in fingerprint.globals.items():
            if name not in self._excluded:
                parts[f"the global {name}"] = digest
        return parts

    def flags(self) -> list[str]:
        flags = [f"--setup-parts={json.dumps({name: digest})}" for name, digest in self._parts.items()]
        flags.append(f"--setup-name={self._function.__qualname__}")
        flags.append(f"--setup-input={inspect.getfile(inspect.unwrap(self._function))}")
        if isinstance(self._given, functools.partial):
            fingerprint = Fingerprint()
            arguments = fingerprint.digest([self._given.args, self._given.keywords])
            if fingerprint.opaque:
                message = f"cannot tell whether a setup argument of type {fingerprint.opaque[0]} has changed"
                raise FleetboxError(message, "usage", "pass plain values, such as strings, numbers and paths")
            flags.append(f"--setup-value=PYTEST_FLEETBOX_ARGUMENTS={fingerprint.digest([arguments, fingerprint.globals])}")
        return flags

    def run(self, caller: Caller) -> None:
        __tracebackhide__ = True
        cluster = Cluster(caller)
        tracker_class = runpy.run_path(str(caller.directory / "python/sitecustomize.py"))["ReadTracker"]
        tracker = tracker_class(caller.environment["FLEETBOX_SETUP_SOCKET"])
        with _environment_for_subprocesses(caller):
            tracker.start()
            try:
                with _running_modules() as ran:
                    returned = self._given(cluster if self._takes_cluster else cluster[0])
                _report_sources(tracker, [inspect.unwrap(self._function).__globals__, *ran.values()])
                if tracker.has_relative_paths or caller.has_relative_paths:
                    tracker.report_variable("PWD")
            finally:
                tracker.stop()
        # A decorator can hide what kind of function it wraps.
        if inspect.isawaitable(returned) or inspect.isgenerator(returned) or inspect.isasyncgen(returned):
            raise FleetboxError("a setup cannot be async or a generator", "usage")
        _before_setup[json.dumps(self._current_parts())] = self._parts


@contextlib.contextmanager
def _environment_for_subprocesses(caller: Caller) -> Iterator[None]:
    """Gives the programs that the function starts the same variables as a setup command, so their reads are tracked."""
    names = [name for name in caller.environment if name.startswith("FLEETBOX_") or name in ("PATH", "PYTHONPATH")]
    with pytest.MonkeyPatch.context() as patch:
        for name in names:
            patch.setenv(name, caller.environment[name])
        yield


@contextlib.contextmanager
def _running_modules() -> Iterator[dict[int, Namespace]]:
    """Collects the modules whose code runs, and those that a function such as `import_module` returns."""
    modules: dict[int, Namespace] = {}

    def note(frame: types.FrameType, event: str, value: object) -> None:
        if event == "call":
            modules[id(frame.f_globals)] = frame.f_globals
        elif event == "return" and type(value) is types.ModuleType:
            modules[id(vars(value))] = vars(value)

    # A profiler that is written in C could not be restored.
    if sys.getprofile() is not None:
        yield modules
        return
    sys.setprofile(note)
    try:
        yield modules
    finally:
        sys.setprofile(None)


def _report_sources(tracker: Any, modules: list[Namespace]) -> None:
    """Reports the project's files among these modules, and all that they import from the project."""
    reported = set()
    while modules:
        module = modules.pop()
        file = module.get("__file__", "")
        if file in reported or not is_project_file(file):
            continue
        reported.add(file)
        tracker.report_path("Path", file, "content")
        if not os.path.exists(file) or os.stat(file).st_ctime_ns >= SESSION_BEGAN_NS:
            tracker.report_path("Outdated", file, "content")
        for name in _imported_names(module):
            # Importing a module also runs the packages above it.
            while name:
                if is_project_module(sys.modules.get(name)):
                    modules.append(vars(sys.modules[name]))
                name = name.rpartition(".")[0]


def _imported_names(module: Namespace) -> Iterator[str]:
    yield module.get("__name__", "")
    try:
        tree = ast.parse(Path(module["__file__"]).read_bytes())
    except (OSError, SyntaxError, ValueError):
        # It is an extension module, or someone is editing it, which makes it outdated anyway.
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            with contextlib.suppress(ImportError):
                base = importlib.util.resolve_name("." * node.level + (node.module or ""), module.get("__package__"))
                yield from (f"{base}.{alias.name}" for alias in node.names)
