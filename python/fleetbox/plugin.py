"""The pytest plugin's entry point: its options, the `fleetbox` marker, and the modules with its fixtures and hooks."""

import pytest

from fleetbox import _fixtures, _host, _outputs, _reports
from fleetbox._fixtures import cluster, vm
from fleetbox._paths import root_directories
from fleetbox._pool import POOL, VmPool

__all__ = ["cluster", "vm"]


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    group = parser.getgroup("fleetbox")
    group.addoption(
        "--fleetbox-strict", action="store_true", help="fail instead of warning if a test has probably checked nothing"
    )
    group.addoption("--fleetbox-rerun-setups", action="store_true", help="run each setup once, even if it is cached")
    # This must happen before any conftest.py is loaded, so that its fixtures can override ours.
    for module in (_fixtures, _host, _outputs, _reports):
        pluginmanager.register(module)


def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Lets a conftest.py call `project_path` while it is being imported."""
    root_directories.append(early_config.rootpath)
    early_config.add_cleanup(lambda: root_directories.remove(early_config.rootpath))


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers",
        "fleetbox(**options): options of `fleetbox test` for the vm and cluster fixtures, such as vms and setup",
    )
    # pytest does not call that hook for a plugin that a conftest.py loads.
    pytest_load_initial_conftests(config)
    config.stash[POOL] = VmPool(config)


def pytest_collection_finish(session: pytest.Session) -> None:
    """Every conftest.py has configured the session by now, and no fixture has patched anything yet."""
    session.config.stash[POOL].note_host()


@pytest.hookimpl(tryfirst=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """Fixtures are only left at this point if the session was cut short, and then no report could show a verdict."""
    session.config.stash[POOL].is_interrupted = True
