"""Uses each form of the marker, and the attributes that no signature shows. It runs on the fake backend."""

import json
from pathlib import Path

import pytest

from fleetbox import CommandError, FleetboxError, FleetboxWarning, project_path

pytestmark = pytest.mark.fleetbox(memory="512M", cpus=1)


def install(cluster):
    cluster["web"].run("echo function >installed")


@pytest.mark.fleetbox(vms=["web", "my-db"], setup=install, setup_input=[Path(__file__)], memory="256M", durable=True)
def test_labels_and_a_setup_function(cluster, vm):
    assert [member.label for member in cluster] == ["web", "my-db"]
    assert vm is cluster[0] and cluster["my_db"].address == "10.213.77.11"
    assert vm.container.label == "web" and vm.name in vm.ssh_config.read_text()
    assert vm.run(["cat", "installed"]).stdout == "function\n"
    [info] = json.loads(cluster.fleetbox("inspect", "web", "-o", "json"))
    assert (info["memory_mib"], info["cpus"], info["durable"], info["cluster"]) == (256, 1, True, cluster.name)


def test_a_cluster_has_three_vms_by_default(cluster):
    assert len(cluster) == 3


@pytest.mark.fleetbox(setup="fleetbox exec vm touch installed", allow_health=["a.c:7", "b.c:7"])
def test_a_setup_command_and_errors(vm):
    vm.run("test -e installed && echo kernel: kernel BUG at b.c:7! >>~/journal")
    with pytest.raises(CommandError) as failed:
        vm.run("echo why >&2; exit 3")
    assert (failed.value.result.returncode, failed.value.result.stderr) == (3, "why\n")
    with pytest.raises(FleetboxError) as late:
        vm.wait(file="/never", timeout=0.1)
    assert late.value.kind == "timed_out" and late.value.message and late.value.hint


@pytest.mark.fleetbox(images=["debian-13"], groups={"servers": ["vm"]})
def test_scripts_bytes_and_snapshots(vm):
    assert "servers" in vm.inventory.read_text()
    vm.copy_to(project_path("marker_test.py"), "copied", sudo=False)
    vm.snapshot()
    result = vm.sh("rm copied; cat; echo why >&2", input=b"\xff")
    assert (result.stdout_bytes, result.stderr_bytes) == (b"\xff", b"why\n")
    assert not vm.sh("cat copied | sort", check=False)
    vm.revert()
    vm.sh("test -e copied")
    vm.check_health()


@pytest.mark.fleetbox(scope="module")
def test_a_scope_shares_its_vm(vm, module_vm):
    vm.sh("touch shared")
    module_vm.sh("test -e shared")


def test_the_other_fixtures_and_options_exist(pytestconfig, request):
    for scope in ("class", "module", "session"):
        assert request.getfixturevalue(f"{scope}_cluster")[0].sh("true")
        assert request.getfixturevalue(f"{scope}_vm").sh("true")
    assert pytestconfig.getoption("--fleetbox-strict") is False
    assert pytestconfig.getoption("--fleetbox-rerun-setups") is False
    assert issubclass(FleetboxWarning, Warning)
