"""The fixtures for each scope, and the matrix of images."""

import contextlib
from collections.abc import Generator, Iterator

import pytest

from fleetbox._command import FleetboxError
from fleetbox._host import takes_vm_host
from fleetbox._options import SCOPES, Node, image_fixture, marker_options, scope_node
from fleetbox._pool import POOL, VmRequest, fixture_names
from fleetbox._vm import Cluster, Vm


@pytest.fixture
def vm(request: pytest.FixtureRequest, _fleetbox_function_image: None) -> Vm:
    """A fresh VM, unless the marker has a `scope`. If the test also takes `cluster`, this is its first VM."""
    __tracebackhide__ = True
    return request.config.stash[POOL].get(VmRequest.of_test(request.node))[0]


@pytest.fixture
def cluster(request: pytest.FixtureRequest, _fleetbox_function_image: None) -> Cluster:
    """Fresh VMs on one network: three, unless the marker's `vms` gives a count or labels, or it has `compose`."""
    __tracebackhide__ = True
    return request.config.stash[POOL].get(VmRequest.of_test(request.node, takes_cluster=True))


@pytest.fixture(scope="class")
def class_vm(request: pytest.FixtureRequest, _fleetbox_class_image: None) -> Vm:
    """One VM for the whole class, with the options of the class's marker."""
    return _shared(request, takes_cluster=False)[0]


@pytest.fixture(scope="class")
def class_cluster(request: pytest.FixtureRequest, _fleetbox_class_image: None) -> Cluster:
    """One cluster for the whole class, with the options of the class's marker."""
    return _shared(request, takes_cluster=True)


@pytest.fixture(scope="module")
def module_vm(request: pytest.FixtureRequest, _fleetbox_module_image: None) -> Vm:
    """One VM for the whole module, with the options of the module's marker."""
    return _shared(request, takes_cluster=False)[0]


@pytest.fixture(scope="module")
def module_cluster(request: pytest.FixtureRequest, _fleetbox_module_image: None) -> Cluster:
    """One cluster for the whole module, with the options of the module's marker."""
    return _shared(request, takes_cluster=True)


@pytest.fixture(scope="session")
def session_vm(request: pytest.FixtureRequest, _fleetbox_session_image: None) -> Vm:
    """One VM for the whole session, with the options of the session's marker."""
    return _shared(request, takes_cluster=False)[0]


@pytest.fixture(scope="session")
def session_cluster(request: pytest.FixtureRequest, _fleetbox_session_image: None) -> Cluster:
    """One cluster for the whole session, with the options of the session's marker."""
    return _shared(request, takes_cluster=True)


def _shared(request: pytest.FixtureRequest, *, takes_cluster: bool) -> Cluster:
    __tracebackhide__ = True
    pool = request.config.stash[POOL]
    wanted = VmRequest.of_scope(pool.item, request.scope, takes_cluster=takes_cluster)
    name = str(request.fixturename)
    pool.shared_fixtures[name] = wanted
    request.addfinalizer(lambda: pool.shared_fixtures.pop(name, None))
    return pool.get(wanted)


# Each of these depends on the wider one, so that pytest replaces all fixtures on a VM when the image changes.
@pytest.fixture(scope="session")
def _fleetbox_session_image(request: pytest.FixtureRequest) -> Iterator[None]:
    yield from _one_image(request)


@pytest.fixture(scope="module")
def _fleetbox_module_image(request: pytest.FixtureRequest, _fleetbox_session_image: None) -> Iterator[None]:
    yield from _one_image(request)


@pytest.fixture(scope="class")
def _fleetbox_class_image(request: pytest.FixtureRequest, _fleetbox_module_image: None) -> Iterator[None]:
    yield from _one_image(request)


@pytest.fixture
def _fleetbox_function_image(_fleetbox_class_image: None) -> None:
    pass


def _one_image(request: pytest.FixtureRequest) -> Iterator[None]:
    yield
    if hasattr(request, "param"):
        request.config.stash[POOL].close_image(request.node, request.param)


def _takes_own_vms(test: Node, names: list[str]) -> bool:
    return image_fixture("function") in names or takes_vm_host(test, names)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Repeats a test for each of the marker's `images`. The parameter has the scope of the VMs, so pytest groups by it."""
    test = metafunc.definition
    names = metafunc.fixturenames
    if test.get_closest_marker("fleetbox") is None:
        return
    # An invalid marker is an error of its test, not of the whole collection.
    with contextlib.suppress(FleetboxError):
        own = marker_options(test)
        repeated = []
        for scope in SCOPES:
            images = None
            if f"{scope}_vm" in names or f"{scope}_cluster" in names:
                images = marker_options(scope_node(test, scope)).get("images")
            if scope == own.get("scope", "function") and _takes_own_vms(test, names):
                images = own.get("images", images)
            if images and images not in repeated:
                repeated.append(images)
                if image_fixture(scope) not in names:
                    names.append(image_fixture(scope))
                metafunc.parametrize(image_fixture(scope), images, indirect=True, ids=str, scope=scope)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None, None, None]:
    """pytest runs a shared fixture only for its first test, so this notes its later uses."""
    __tracebackhide__ = True
    pool = item.config.stash[POOL]
    pool.begin(item)
    yield
    names = fixture_names(item)
    shared = {name: request for name, request in pool.shared_fixtures.items() if name in names}
    for request in shared.values():
        pool.get(request)
    if shared and not _takes_own_vms(item, names):
        wanted = marker_options(item)
        if all(marker_options(request.owner) != wanted for request in shared.values()):
            message = f"{' and '.join(shared)} cannot use the options of a marker with a narrower scope"
            raise FleetboxError(message, "usage", "move the marker, or take `vm` and give the marker a `scope`")
