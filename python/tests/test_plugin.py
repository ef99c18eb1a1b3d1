"""Runs small suites on the fake backend, whose guests run their commands on this host."""

import re
import time
from pathlib import Path

import pytest

PRELUDE = """
import os, signal, socket, pytest
from pathlib import Path
from fleetbox import CommandError, FleetboxError

def oops(vm):
    with next(Path(os.environ["FLEETBOX_HOME"]).glob(f"clusters/*/{vm.name}/console.log")).open("a") as console:
        console.write("kernel BUG at broken.c:7!\\n")
"""


@pytest.fixture
def suite(pytester, monkeypatch, tmp_path):
    home = tmp_path / "state"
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


def pages(result):
    return [Path(path).read_text() for path in set(re.findall(r"failure page: (\S+)", result.stdout.str()))]


def test_the_methods_work_and_tell_guest_failures_from_ours(suite):
    result = suite("""
        def test_commands(vm):
            assert vm.run("cat; echo $A", input="in ", env={"A": "b c"}).stdout == "in b c\\n"
            assert vm.run(["echo", "$A"]).stdout == "$A\\n"
            assert not vm.run("false", check=False)
            with pytest.raises(CommandError, match="255"):
                vm.run("exit 255")
            with pytest.raises(FleetboxError, match="did not finish"):
                vm.run("sleep 600", timeout=1)
            Path("a:b").write_text("kept")
            vm.copy_to("a:b", "copied")
            vm.wait(command="test -e copied")
            with pytest.raises(FleetboxError):
                vm.wait(file="/never", timeout=0.2)
            vm.power_cut()
            with pytest.raises(FleetboxError) as error:
                vm.run("true", check=False)
            assert error.value.kind == "not_running" and error.value.hint
            vm.reboot()
            vm.copy_from("copied", "back")
            assert Path("back").read_text() == "kept"
            with socket.create_connection(vm.forward(22)) as connection:
                assert connection.recv(4) == b"SSH-"
            assert vm.testinfra().check_output("cat copied") == "kept"

        @pytest.mark.fleetbox(vms=["web", "db"])
        def test_partition(cluster):
            cluster.partition("web", [cluster["db"]])
            assert "partition" in cluster.fleetbox("net", "show", cluster.name)
            cluster.heal()
            assert "partition" not in cluster.fleetbox("net", "show", cluster.name)

        @pytest.fixture
        def cleans_up(vm):
            yield
            vm.run("true")

        def test_teardown_can_use_the_vm(cleans_up):
            pass
    """)
    result.assert_outcomes(passed=3)


def test_failures_and_health_problems_fail_and_link_their_page(suite):
    result = suite("""
        def test_assertion(vm):
            assert vm.run("echo $((6 * 7))answer").stdout == "", "deliberate"

        def test_oops(vm):
            oops(vm)

        @pytest.mark.xfail
        def test_oops_in_an_expected_failure(vm):
            oops(vm)
            assert False

        def test_oops_after_a_subtest(vm, subtests):
            with subtests.test():
                pass
            oops(vm)

        @pytest.mark.fleetbox(allow_health="broken.c")
        def test_allowed(vm):
            oops(vm)
    """)
    result.assert_outcomes(failed=4, passed=1)
    assert sum("broken.c:7" in page for page in pages(result)) == 3
    assert any("deliberate" in page and "42answer" in page for page in pages(result))


def test_a_setup_runs_once_for_all_workers_and_again_after_a_change(suite):
    source = """
        def install(vm):
            with open("runs", "a") as runs:
                runs.write("x")
            vm.copy_to("input", "installed")

        @pytest.mark.fleetbox(setup=install, setup_input=["input"])
        @pytest.mark.parametrize("number", range(3))
        def test_fork(vm, number):
            assert vm.run("cat installed; rm installed").stdout == Path("input").read_text()
    """
    Path("input").write_text("one")
    suite(source, "-n2").assert_outcomes(passed=3)
    assert Path("runs").read_text() == "x"
    Path("input").write_text("two")
    suite(source, "-k0").assert_outcomes(passed=1)
    suite(source.replace('"x"', '"changed"'), "-k0").assert_outcomes(passed=1)
    assert Path("runs").read_text() == "xxchanged"


def test_a_test_that_cannot_start_is_an_error_and_never_a_skip(suite):
    result = suite("""
        def broken(vm):
            vm.run("exit 3")

        async def lazy(vm):
            pass

        BAD = [{"setup": broken}, {"setup": "exit 9"}, {"setup": lazy}, {"setup": lambda vm: None}, {"memroy": 1},
               {"vms": ["Web"]}, {"in_network": True}]

        @pytest.mark.parametrize("case", [pytest.param(0, marks=pytest.mark.fleetbox(**bad)) for bad in BAD])
        def test_bad(vm, case):
            pass
    """)
    result.assert_outcomes(errors=7)
    result.stdout.fnmatch_lines(
        ["E*code 3*", "E*code 9*", "E*async*", "E*module-level*", "E*--memroy*", "E*Web*", "E*in_network*"]
    )


def test_a_killed_worker_leaves_no_vm(suite):
    source = """
        def test_killed(cluster):
            os.kill(os.getpid(), signal.SIGKILL)
    """
    suite(source, "-n1").assert_outcomes(failed=1)
