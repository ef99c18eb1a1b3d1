"""Containers in real guests. pytest does not collect this file by itself; `./check --part containers` runs it."""

import pytest

AWKWARD = 'it\'s "$HOME" %h\n\\ *'


@pytest.mark.fleetbox(
    image="debian-12-podman",
    memory="1G",
    container="busybox",
    container_env={"B": AWKWARD},
    container_arg=["sh", "-c", "echo started; exec sleep inf"],
    health_cmd="true",
)
def test_a_container_is_stopped_and_started(vm):
    assert vm.container.run('printf %s "$B"').stdout == AWKWARD
    vm.container.stop()
    assert not vm.container.run("true", check=False)
    vm.container.start()
    vm.wait(healthy=True)
    assert "started" in vm.container.logs()


@pytest.mark.fleetbox(compose="crates/fleetbox/tests/files/compose/shop.yaml")
def test_a_service_is_found_by_its_name(cluster):
    assert cluster["my_db"].container.run("wget -qO- http://sql/").stdout == "<title>Example</title>\n"
