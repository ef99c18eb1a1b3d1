import pytest

pytestmark = pytest.mark.fleetbox(
    setup='ansible-playbook playbook.yml -i "$FLEETBOX_INVENTORY" --timeout 120',
    groups=["webservers"],
    scope="module",
)


def test_the_message_is_installed(host):
    motd = host.file("/etc/motd")
    assert motd.contains("Managed by Ansible")
    assert motd.user == "root"
