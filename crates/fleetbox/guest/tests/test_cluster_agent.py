import subprocess

import pytest
from cluster.family import Family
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


def test_a_daemon_is_not_known_by_the_command_line_of_its_launcher():
    script = "exec 3<&0; (read -r _ <&3; exec cat <&3) & echo $!; wait"
    with subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as launcher:
        daemon = int(launcher.stdout.readline())
        family = Family([], may_be_upgraded=False)
        # This scan comes between the fork and the exec.
        family.scan(None, [daemon])
        launcher.stdin.write(b"\nit runs\n")
        launcher.stdout.readline()
        family.scan(None, [daemon])
        assert family.members[daemon].commands == ["cat"]
