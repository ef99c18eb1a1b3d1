"""Points testinfra's `host` fixture at the VM of a marked test. By itself, that fixture inspects the local machine.

Which plugin's fixture wins depends on their load order, and users' module fixtures depend on `host`. So this does not
override the fixture. It replaces the parameter that the fixture returns.
"""

import dataclasses
from collections.abc import Generator
from typing import Any

import pytest

from fleetbox._options import Node, parameters
from fleetbox._pool import POOL, VmRequest, fixture_names

PARAMETER = "_testinfra_host"
HOST_SPEC = "fleetbox://vm"


@dataclasses.dataclass
class VmHost:
    request: VmRequest
    host: Any


CURRENT_HOST = pytest.StashKey[VmHost]()


def takes_vm_host(test: Node, fixtures: list[str]) -> bool:
    if PARAMETER not in fixtures or test.get_closest_marker("fleetbox") is None:
        return False
    # Hosts that the user has chosen stay as they are.
    has_host_list = hasattr(getattr(test, "module", None), "testinfra_hosts")
    return not has_host_list and test.config.getoption("hosts", None) in (None, HOST_SPEC)


@pytest.hookimpl(wrapper=True)
def pytest_generate_tests(metafunc: pytest.Metafunc) -> Generator[None, None, None]:
    """Keeps the word "local" out of the test's name."""
    if not takes_vm_host(metafunc.definition, metafunc.fixturenames):
        return (yield)
    from testinfra.backend import BACKENDS

    BACKENDS["fleetbox"] = "fleetbox._testinfra.VmBackend"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(metafunc.config.option, "hosts", HOST_SPEC)
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None, None, None]:
    """Gives the test a parameter of its own, unless it shares its VM. pytest then runs the fixture again."""
    __tracebackhide__ = True
    if not isinstance(item, pytest.Function) or not takes_vm_host(item, fixture_names(item)):
        return (yield)
    from fleetbox._testinfra import new_host

    pool = item.config.stash[POOL]
    wanted = VmRequest.of_test(item)
    current = item.config.stash.get(CURRENT_HOST, None)
    if current is None or current.request != wanted:
        host = new_host(sudo=item.config.getoption("sudo"), sudo_user=item.config.getoption("sudo_user"))
        current = item.config.stash[CURRENT_HOST] = VmHost(wanted, host)
    parameters(item)[PARAMETER] = current.host
    yield
    # If pytest has cached the fixture, this is the only sign that the test uses the VM.
    if not item.config.getoption("setupplan", False):
        pool.get(wanted)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: Any, request: pytest.FixtureRequest) -> Generator[None, Any, Any]:
    """Starts the VM before any fixture that depends on `host` runs, and tears those down before the VM is removed."""
    __tracebackhide__ = True
    value = yield
    if fixturedef.argname != PARAMETER:
        return value
    current = request.config.stash.get(CURRENT_HOST, None)
    if current is None or value is not current.host:
        return value
    pool = request.config.stash[POOL]
    owner: Node = pool.item
    try:
        value.backend.connect(pool.get(current.request)[0])
        owner = current.request.owner
    finally:
        owner.addfinalizer(lambda: fixturedef.finish(request))
    return value
