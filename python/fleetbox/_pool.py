"""Keeps the running VMs of a pytest session. Each set of VMs belongs to a test, a class, a module or the session."""

import contextlib
import os
import uuid
from dataclasses import dataclass, field

import pytest

from fleetbox._command import FleetboxError, find_binary, is_on
from fleetbox._environment import SessionEnvironment
from fleetbox._mocks import RealLibrary
from fleetbox._options import Node, Options, Scope, command_flags, command_line, marker_options, scope_node, vm_options
from fleetbox._outputs import before_setup
from fleetbox._run import Run, Verdict
from fleetbox._setup import SetupFunction
from fleetbox._vm import Cluster


@dataclass
class VmRequest:
    """Equal requests share their VMs."""

    owner: Node
    options: Options
    takes_cluster: bool = field(compare=False)

    @classmethod
    def of_test(cls, item: pytest.Item, *, takes_cluster: bool = False) -> "VmRequest":
        """For the fixtures `vm`, `cluster` and `host`."""
        owner = scope_node(item, marker_options(item).get("scope", "function"))
        takes_cluster |= "cluster" in fixture_names(item)
        return cls(owner, vm_options(item, item, takes_cluster=takes_cluster), takes_cluster)

    @classmethod
    def of_scope(cls, item: pytest.Item, scope: Scope, *, takes_cluster: bool) -> "VmRequest":
        """For a fixture such as `module_vm`."""
        owner = scope_node(item, scope)
        return cls(owner, vm_options(owner, item, takes_cluster=takes_cluster), takes_cluster)


@dataclass(eq=False)
class PoolEntry:
    request: VmRequest
    # A failed start is not repeated for each test that shares the VMs.
    outcome: Run | BaseException
    # The latest test that used the VMs.
    user: pytest.Item
    # What has been reported for that test.
    verdict: Verdict = field(default_factory=lambda: Verdict(failure=""))


def fixture_names(item: Node) -> list[str]:
    return getattr(item, "fixturenames", [])


class VmPool:
    # The test that is running.
    item: pytest.Item
    _environment: SessionEnvironment
    _library: RealLibrary

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._entries: list[PoolEntry] = []
        # What each active fixture such as `module_vm` has asked for.
        self.shared_fixtures: dict[str, VmRequest] = {}
        self.is_interrupted = False
        self.is_strict = config.getoption("fleetbox_strict") or is_on(os.environ.get("FLEETBOX_STRICT"))
        # The verdicts that no report contains yet.
        self.verdicts: list[Verdict] = []
        run_id = getattr(config, "workerinput", {}).get("testrunuid") or uuid.uuid4().hex
        self._variables = {"FLEETBOX_RUN_ID": run_id}
        if config.getoption("fleetbox_rerun_setups"):
            self._variables["FLEETBOX_RERUN_SETUPS"] = "1"

    def note_host(self) -> None:
        """Looks up what a test could hide with its patches."""
        self._environment = SessionEnvironment()
        self._library = RealLibrary()
        # Only a test that needs the command may fail without it.
        with contextlib.suppress(FleetboxError):
            find_binary()

    def begin(self, item: pytest.Item) -> None:
        """If a plugin repeats a test, its failed start is repeated too."""
        self.item = item
        self._entries = [entry for entry in self._entries if entry.user is not item or isinstance(entry.outcome, Run)]

    def get(self, request: VmRequest) -> Cluster:
        """Returns the VMs, which start if necessary, and notes that the current test uses them."""
        __tracebackhide__ = True
        entry = next((entry for entry in self._entries if entry.request == request), None) or self._add(request)
        entry.user = self.item
        entry.verdict = Verdict(failure="")
        if isinstance(entry.outcome, BaseException):
            raise entry.outcome
        return entry.outcome.cluster

    def _add(self, request: VmRequest) -> PoolEntry:
        __tracebackhide__ = True
        try:
            entry = PoolEntry(request, self._start(request), self.item)
        except (Exception, pytest.fail.Exception, pytest.skip.Exception) as error:
            entry = PoolEntry(request, error, self.item)
        self._entries.append(entry)
        request.owner.addfinalizer(lambda: self._close(entry))
        return entry

    def _start(self, request: VmRequest) -> Run:
        __tracebackhide__ = True
        options = request.options
        flags = command_flags(options, request.owner)
        strict = "1" if options.get("strict", self.is_strict) else ""
        variables = {**self._environment.for_fleetbox(), **self._variables, "FLEETBOX_STRICT": strict}
        # A pattern such as *.py also matches the code under test.
        test_files = [pattern for pattern in self._config.getini("python_files") if pattern not in ("*", "*.py")]
        if options.get("setup"):
            before_setup(self._config, variables)
            flags += [f"--setup-test-files={pattern}" for pattern in test_files]
        if not callable(options.get("setup")):
            return Run(flags, None, self._config.rootpath, variables)
        excluded = options.get("setup_exclude")
        excluded = excluded if isinstance(excluded, list | tuple) else [excluded]
        with self._library.restored():
            setup = SetupFunction(options["setup"], excluded, test_files, takes_cluster=request.takes_cluster)
            return Run(flags, setup, self._config.rootpath, variables)

    def is_failed_start(self, error: BaseException) -> bool:
        return any(entry.outcome is error for entry in self._entries)

    def runs_in_use(self) -> list[Run]:
        return [entry.outcome for entry in self._entries if entry.user is self.item and isinstance(entry.outcome, Run)]

    def judge_test(self, failure: str | None, duration_s: float) -> None:
        for entry in self._entries:
            if entry.user is self.item:
                self._judge(entry, failure, duration_s)

    def judge_teardown(self) -> None:
        """Checks the shared VMs. A test's own VMs were checked before their removal."""
        for entry in self._entries:
            if entry.user is self.item and isinstance(entry.outcome, Run) and entry.outcome.may_have_changed():
                self._judge(entry)

    def _judge(self, entry: PoolEntry, failure: str | None = None, duration_s: float = 0) -> None:
        if isinstance(entry.outcome, Run) and not self.is_interrupted:
            name = str(entry.request.options.get("name") or entry.user.nodeid)
            verdict = entry.outcome.judge(name, command_line(entry.user), failure, duration_s)
            # A VM that is dead or switched off keeps its problems, but one report for each test is enough.
            if verdict.failure and not (entry.verdict.failure and verdict.problems == entry.verdict.problems):
                entry.verdict = verdict
                self.verdicts.append(verdict)

    def close_image(self, owner: Node, image: object) -> None:
        """Frees the memory of one image's VMs before the tests go on with the next image."""
        for entry in list(self._entries):
            if entry.request.owner is owner and entry.request.options.get("image") == image:
                self._close(entry)

    def _close(self, entry: PoolEntry) -> None:
        if entry not in self._entries:
            return
        self._entries.remove(entry)
        if not isinstance(entry.outcome, Run):
            return
        is_shared = entry.request.owner is not entry.user
        try:
            if is_shared or (not entry.verdict.failure and entry.outcome.may_have_changed()):
                self._judge(entry)
        finally:
            try:
                entry.outcome.close()
            except FleetboxError as error:
                self.verdicts.append(Verdict(failure=str(error)))


POOL = pytest.StashKey[VmPool]()
