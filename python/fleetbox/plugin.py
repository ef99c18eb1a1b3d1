"""The pytest plugin: the `vm` and `cluster` fixtures and the `fleetbox` marker."""

import shlex
from collections.abc import Generator, Iterator
from typing import Any

import pytest

from fleetbox._command import FleetboxError, to_flags
from fleetbox._run import Run, Verdict, setup_flags
from fleetbox._vm import Cluster, Vm

RUN = pytest.StashKey[Run]()
IS_RUNNING = pytest.StashKey[bool]()
CLUSTER_SIZE = 3
# These would apply to the bridge process instead of the test.
UNSUPPORTED = {
    "in_network": "use vm.forward, or cluster.fleetbox('net', 'run', ...)",
    "teardown": "use a fixture that yields",
    "test_timeout": "use pytest-timeout",
}


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "fleetbox(**options): options of `fleetbox test` for the vm and cluster fixtures, such as vms and setup"
    )


@pytest.fixture
def vm(_fleetbox_vms: Cluster) -> Vm:
    """A fresh VM. If the test also takes `cluster`, this is its first VM."""
    return _fleetbox_vms[0]


@pytest.fixture
def cluster(_fleetbox_vms: Cluster) -> Cluster:
    """Fresh VMs on one network: three, unless the marker's `vms` gives a count or labels, or it has `compose`."""
    return _fleetbox_vms


@pytest.fixture
def _fleetbox_vms(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    __tracebackhide__ = True
    options = _marker_options(request.node)
    takes_cluster = "cluster" in request.fixturenames
    if isinstance(options.get("vms"), list | tuple):
        options["vms"] = ",".join(options["vms"])
    if takes_cluster and "from" not in options and "compose" not in options:
        options.setdefault("vms", CLUSTER_SIZE)
    options.setdefault("name", request.node.nodeid)
    options["reproduce"] = shlex.join(["pytest", request.node.nodeid])

    setup: Any = options.pop("setup") if callable(options.get("setup")) else None
    flags = to_flags(options) + (setup_flags(setup) if setup else [])
    run = Run(flags, request.config.rootpath, tmp_path_factory.mktemp("fleetbox"))
    try:
        started = run.start(lambda vms: setup(vms if takes_cluster else vms[0]))
        request.node.stash[RUN] = run
        yield started
    finally:
        run.close()


def _marker_options(item: pytest.Item) -> dict[str, Any]:
    options: dict[str, Any] = {}
    # The closest marker comes first, and wins.
    for marker in item.iter_markers("fleetbox"):
        if marker.args:
            raise FleetboxError("the fleetbox marker only takes keyword arguments", "usage")
        for name, value in marker.kwargs.items():
            if name in UNSUPPORTED:
                raise FleetboxError(f"the fleetbox marker does not support {name}", "usage", UNSUPPORTED[name])
            # `from` is a keyword, so it is written `from_`.
            options.setdefault(name.rstrip("_"), value)
    return options


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds the health check to the test's own result, rather than reporting it as a teardown error."""
    report = yield
    # pytest also reports each subtest through this hook, while the test is still running.
    if RUN not in item.stash or item.stash.get(IS_RUNNING, False):
        return report
    if report.when != "call" and not (report.when == "setup" and report.failed):
        return report
    run = item.stash[RUN]
    del item.stash[RUN]
    try:
        verdict = run.judge(_summary(call, report) if report.failed else None)
    except FleetboxError as error:
        verdict = Verdict(failure=str(error), page="")
    if verdict.failure and not report.failed:
        report.outcome = "failed"
        report.longrepr = verdict.failure
        # With this attribute, pytest would not count the failure.
        vars(report).pop("wasxfail", None)
    if verdict.page:
        report.sections.append(("fleetbox", f"failure page: {verdict.page}"))
        item.user_properties.append(("attachment", verdict.page))
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    item.stash[IS_RUNNING] = True
    try:
        return (yield)
    finally:
        item.stash[IS_RUNNING] = False


def _summary(call: pytest.CallInfo[None], report: pytest.TestReport) -> str:
    return call.excinfo.exconly() if call.excinfo else report.longreprtext
