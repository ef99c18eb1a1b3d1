"""compose.sh runs these tests, and expects the second one to fail. CI leaves out the third, which needs one more VM."""

import pytest

pytestmark = pytest.mark.fleetbox(compose="compose.yaml", services=["client"], disk_slots=1)
FETCH = "wget -qO- http://shop/seed"
SETTINGS = """set -e
    wget -qO- http://store/seed | cmp /data/seed
    grep -x opensesame /run/secrets/token
    grep -x 99 /sys/fs/cgroup/pids.max
    grep -x 'CapBnd:.0*' /proc/self/status
    grep ' / overlay ro,' /proc/mounts"""


def fetch_by_address(cluster):
    return f"wget -qO- http://{cluster['shop'].address}/seed"


def test_a_partition_heals(cluster):
    client = cluster["client"]
    assert client.container.run(FETCH).stdout == "from the image\n"
    client.container.run(SETTINGS)
    cluster.partition("shop", ["client"])
    client.container.run(f"! timeout 10 {FETCH}")
    cluster.heal()
    client.wait(command=f"in-container {fetch_by_address(cluster)}")
    client.container.stop()


def test_a_request_kills_the_service(cluster):
    """Nothing here raises an exception, so only the health check can fail it."""
    cluster["client"].container.run("echo 42 | nc shop 81")
    cluster["shop"].wait(console="container exited")


@pytest.mark.fleetbox(compose="compose.yaml", services=["client", "outsider"], disk_slots=1)
def test_another_network_has_no_access(cluster):
    cluster["client"].container.run(fetch_by_address(cluster))
    cluster["outsider"].container.run(f"! timeout 10 {fetch_by_address(cluster)}")
