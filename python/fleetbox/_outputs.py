"""Tells fleetbox when the session ran and which reports it writes, so that its files do not run a setup again."""

from typing import Any

import pytest

from fleetbox._command import find_binary
from fleetbox._stdlib import os, subprocess, time

# pytest loads its plugins before it imports the project, and before it captures the output.
SESSION_BEGAN_NS = time.time_ns()
REDIRECTED_OUTPUT = [os.path.realpath(f"/dev/fd/{number}") for number in (1, 2)]
# The options of pytest and of common plugins that name a report.
REPORT_OPTIONS = ("xmlpath", "htmlpath", "log_file", "report_log", "allure_report_dir", "basetemp")
# The variables with which this process has run a setup.
SETUP_VARIABLES = pytest.StashKey[dict[str, str]]()


def _reports(config: pytest.Config) -> list[str]:
    named = filter(None, (config.getoption(name, None) for name in REPORT_OPTIONS))
    of_controller = getattr(config, "workerinput", {}).get("fleetbox_reports", [])
    return [*(os.path.join(config.invocation_params.dir, path) for path in named), *REDIRECTED_OUTPUT, *of_controller]


def _note_run(config: pytest.Config) -> None:
    command = [str(find_binary()), "note-run", str(SESSION_BEGAN_NS), *_reports(config)]
    # A failure only costs a run of the setup.
    subprocess.run(command, cwd=config.rootpath, env=config.stash[SETUP_VARIABLES], input=b"", check=False)


def before_setup(config: pytest.Config, variables: dict[str, str]) -> None:
    if SETUP_VARIABLES not in config.stash:
        config.stash[SETUP_VARIABLES] = variables
        _note_run(config)


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    node.workerinput["fleetbox_reports"] = _reports(node.config)


@pytest.hookimpl(trylast=True)
def pytest_unconfigure(config: pytest.Config) -> None:
    if SETUP_VARIABLES in config.stash:
        _note_run(config)
