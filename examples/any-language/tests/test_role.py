import pytest

pytestmark = pytest.mark.fleetbox(
    setup='ansible-playbook playbook.yml -i "$FLEETBOX_INVENTORY" --timeout 120',
    setup_input=["roles"],
)


def test_the_message_is_installed(vm):
    motd = vm.testinfra().file("/etc/motd")
    assert motd.contains("Managed by Ansible")
    assert motd.user == "root"
