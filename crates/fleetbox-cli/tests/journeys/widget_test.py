"""pytest.sh runs these tests with a correct and a broken stop.sh."""

import socket

import pytest

from fleetbox import FleetboxError, project_path

START = "systemd-run -q -p ExecStop='/bin/sh /etc/stop.sh' --unit {} sleep 600"


def install(vm):
    vm.copy_to(project_path("stop.sh"), "/etc/", sudo=True)


pytestmark = pytest.mark.fleetbox(image="debian-12-small", cpus=1, disk_slots=1, setup=install, scope="module")


@pytest.fixture
def service(vm):
    vm.sh(START.format("first"), user="root")
    yield
    vm.sh("systemctl stop first", user="root")


def test_teardown(service, host):
    assert host.service("first").is_running
    assert host.file("/etc/stop.sh").user == "root"
    assert host.ansible("ping")["ping"] == "pong"


def test_our_failures_are_not_results(vm):
    for options in ({"user": "nobdy"}, {"cwd": "/absent"}, {"user": "nobody", "cwd": "/root"}):
        with pytest.raises(FleetboxError, match="cannot start the command"):
            vm.run("true", check=False, **options)
    with pytest.raises(FleetboxError, match="no container"):
        vm.container.run("true", check=False)
    assert vm.run("cat /etc/shadow", user="nobody", check=False).returncode == 1


def test_waits_are_not_fooled(vm):
    vm.wait(inactive="first")
    with pytest.raises(FleetboxError, match="never existed"):
        vm.wait(inactive="frist")
    vm.run("true WIDGETREADY", user="root")
    with pytest.raises(FleetboxError, match="took longer"):
        vm.wait(journal="sudo.*WIDGETREADY", timeout=10)


def test_revert(vm, tmp_path):
    vm.sh("echo saved >/root/secret", user="root")
    address = vm.forward(22)
    vm.snapshot()
    vm.sh("rm /root/secret", user="root")
    vm.revert()
    with socket.create_connection(address) as sshd:
        assert sshd.recv(4) == b"SSH-"
    vm.copy_from("/root/secret", tmp_path, sudo=True)
    assert (tmp_path / "secret").read_text() == "saved\n"


def test_power_cut(vm):
    vm.sh(START.format("second") + "; systemctl stop second", user="root")
    vm.power_cut()
