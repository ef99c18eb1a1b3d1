from urllib.request import urlopen

import pytest

from fleetbox import project_path


def install(cluster):
    web = cluster["web"]
    web.copy_to(project_path("site"), "/var/tmp/")
    web.sh("systemd-run python3 -m http.server -d /var/tmp/site 8080", user="root")
    web.wait(http=8080)


with_site = pytest.mark.fleetbox(vms=["web", "client"], setup=install)


@with_site
def test_the_site_is_served(cluster):
    address = cluster["web"].forward(8080)
    assert urlopen(f"http://{address.host}:{address.port}").read() == b"hello\n"


@with_site
def test_a_partition_heals(cluster):
    connect = "timeout 5 bash -c '</dev/tcp/web/8080'"
    cluster.partition("web", "client")
    assert not cluster["client"].sh(connect, check=False)
    cluster.heal()
    cluster["client"].wait(command=connect)


@pytest.mark.fleetbox(durable=True)
def test_synced_data_survives_a_power_cut(vm):
    vm.sh("echo safe > file && sync")
    vm.power_cut()
    vm.reboot()
    assert vm.sh("cat file").stdout == "safe\n"
