from urllib.request import urlopen

import pytest


def install(cluster):
    web = cluster["web"]
    web.copy_to("site", "/var/tmp/")
    web.run("systemd-run python3 -m http.server -d /var/tmp/site 8080", user="root")
    web.wait(http=8080)


with_site = pytest.mark.fleetbox(vms=["web", "client"], setup=install, setup_input=["site"])


@with_site
def test_the_site_is_served(cluster):
    address = cluster["web"].forward(8080)
    assert urlopen(f"http://{address.host}:{address.port}").read() == b"hello\n"


@with_site
def test_a_partition_heals(cluster):
    connect = "timeout 5 bash -c '</dev/tcp/web/8080'"
    cluster.partition("web", "client")
    assert not cluster["client"].run(connect, check=False)
    cluster.heal()
    cluster["client"].wait(command=connect)


@pytest.mark.fleetbox(durable=True)
def test_synced_data_survives_a_power_cut(vm):
    vm.run("echo safe > file && sync")
    vm.power_cut()
    vm.reboot()
    assert vm.run("cat file").stdout == "safe\n"
