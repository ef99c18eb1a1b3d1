"""Runs small suites on the fake backend, whose guests run their commands on this host."""

import time

import pytest

PRELUDE = """
import functools, os, signal, socket, pytest
from pathlib import Path
from fleetbox import CommandError, FleetboxError, project_path

def fail_unit(vm):
    vm.run("echo \\"systemd[1]: widget.service: Failed with result 'exit-code'.\\" >>~/journal")

def oops(vm):
    with next(Path(os.environ["FLEETBOX_HOME"]).glob(f"clusters/*/{vm.name}/console.log")).open("a") as console:
        console.write("kernel BUG at broken.c:7!\\n")
"""


@pytest.fixture
def suite(pytester, monkeypatch, tmp_path):
    home = tmp_path / "state"
    # pytester makes the suite's directory the home, which fleetbox would not take for a project.
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("FLEETBOX_HOME", str(home))
    monkeypatch.setenv("FLEETBOX_BUNDLE_DIR", str(tmp_path / "bundles"))
    monkeypatch.setenv("FLEETBOX_BACKEND", "fake")
    pytester.makepyfile(prelude=PRELUDE)

    def run(source, *options):
        pytester.makepyfile(test_suite="\n        from prelude import *" + source)
        return pytester.runpytest_subprocess("-p", "fleetbox.plugin", "--strict-markers", *options, timeout=600)

    yield run
    deadline = time.monotonic() + 120
    while left := list(home.glob("clusters/*/*/config.json")):
        assert time.monotonic() < deadline, f"VMs are left: {left}"
        time.sleep(0.1)
