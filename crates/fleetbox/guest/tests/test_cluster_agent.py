import pytest
from cluster.units import CONTAINER_UNIT, choose_units

BEFORE = {"ssh.service", "etcd.service", "postgresql@15-main.service"}


@pytest.mark.parametrize(
    ("command", "known", "new", "expected"),
    [
        ("sudo systemctl start etcd", [], ["man-db.service"], ["etcd.service"]),
        ("sudo systemctl restart 'etcd.service'", [], [], ["etcd.service"]),
        ("sudo systemctl start postgresql", [], [], ["postgresql@15-main.service"]),
        ("./start", [], ["run-u7.service", "systemd-timedated.service"], ["run-u7.service"]),
        ("./start", ["etcd.service"], [], ["etcd.service"]),
        ("./start", [], [CONTAINER_UNIT, "man-db.service"], [CONTAINER_UNIT]),
        ("./start", [], [], []),
    ],
)
def test_the_services_of_a_start_command(command, known, new, expected):
    assert choose_units(command, known, BEFORE, BEFORE | set(new)) == expected
