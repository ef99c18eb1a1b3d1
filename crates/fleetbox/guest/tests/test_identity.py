import importlib.util
import json
from pathlib import Path

import pytest

OLD_MAC, NEW_MAC = "52:54:00:0a:d5:0a", "52:54:00:0a:d5:0b"
NETPLAN = """match:
  macaddress: "%s"
addresses: [%s/24, 10.213.77.100/32]
neighbour: 52:54:00:0a:d5:0a
"""


@pytest.fixture
def disk(tmp_path, monkeypatch):
    """The program, with all of its files in a temporary directory."""
    spec = importlib.util.spec_from_file_location("identity_disk", Path(__file__).parents[1] / "identity/disk.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    for name in [name for name in vars(module) if name.endswith("_FILE")]:
        monkeypatch.setattr(module, name, str(tmp_path / Path(getattr(module, name)).name))
    module.NETWORK_FILES = [str(tmp_path / "*.yaml")]
    module.JOURNAL_DIRS = []
    return module


def stamp(macs, address, key="ssh-ed25519 own"):
    names = {"hostname": "vm", "fqdn": "vm.fleetbox.internal", "named_address": address}
    return {"host_key": key, "machine_id": None, "nics": [{"addresses": [address], "macs": macs}], **names}


def test_a_boot_replaces_the_identity_and_nothing_else(disk, tmp_path):
    disk.store_stamp(stamp([OLD_MAC], "10.213.77.10", "ssh-ed25519 parent"))
    (tmp_path / "net.yaml").write_bytes((NETPLAN % (OLD_MAC.upper(), "10.213.77.10")).encode() + b"# gr\xfc\xdfe\r\n")
    (tmp_path / "hostname").write_text("db1\n")
    others = "127.0.1.1 db1\n10.213.77.12 peer.fleetbox.internal peer\n"
    (tmp_path / "hosts").write_text(others + "10.213.77.10 vm.fleetbox.internal vm alias # this machine\n")
    key = tmp_path / "ssh_host_ed25519_key"
    key.write_text("parent")
    key.chmod(0o400)

    wanted = stamp([NEW_MAC], "10.213.77.11")
    disk.apply_at_boot(wanted, "own")

    assert (tmp_path / "net.yaml").read_bytes() == (NETPLAN % (NEW_MAC, "10.213.77.11")).encode() + b"# gr\xfc\xdfe\r\n"
    assert (tmp_path / "hostname").read_text() == "db1\n"
    assert (tmp_path / "hosts").read_text() == others + "10.213.77.11 vm.fleetbox.internal vm alias # this machine\n"
    assert (key.read_text(), key.stat().st_mode & 0o777) == ("own", 0o400)
    assert json.loads((tmp_path / "identity.json").read_text()) == wanted


def test_a_boot_does_not_repair_a_host_key_that_the_test_has_replaced(disk, tmp_path):
    disk.store_stamp(stamp([OLD_MAC, NEW_MAC], "10.213.77.11"))
    (tmp_path / "ssh_host_ed25519_key").write_text("the test's")
    disk.apply_at_boot(stamp([NEW_MAC], "10.213.77.11"), "own")
    assert (tmp_path / "ssh_host_ed25519_key").read_text() == "the test's"


def test_two_nics_may_swap_their_addresses(disk):
    swap = {"10.213.78.10": "10.213.79.10", "10.213.79.10": "10.213.78.10"}
    assert disk.replace_addresses("10.213.78.10 10.213.79.10", swap, {}, "") == "10.213.79.10 10.213.78.10"


@pytest.mark.parametrize(
    ("before", "when"),
    [
        ("[Match]\nName=en[a-z]*\nMACAddress=", "restore"),
        ("[Match]\nPermanentMACAddress=", "boot"),
        ("match:\n  driver: virtio_net\n  macaddress: ", "boot"),
        ('{"match": {"macaddress": "', "boot"),
        ("[ethernet]\nmac-address=", "boot"),
        ("HWADDR=", "boot"),
        ('SUBSYSTEM=="net", ATTR{address}=="', "boot"),
        # These name another VM, which has the address of this one's golden snapshot.
        ("[Match]\nName=eth0\n\n[BridgeFDB]\nMACAddress=", "never"),
        ("match: {macaddress: 52:54:00:00:00:01}\nmacaddress: ", "never"),
        ("[ethernet]\ncloned-mac-address=", "never"),
    ],
)
def test_a_mac_address_is_only_replaced_where_it_selects_the_nic(disk, before, when):
    def is_replaced(pattern):
        return disk.replace_addresses(before + OLD_MAC, {}, {OLD_MAC: NEW_MAC}, pattern) == before + NEW_MAC

    assert is_replaced(disk.CURRENT_MAC_SETTING) == (when == "restore")
    assert is_replaced(disk.ANY_MAC_SETTING) == (when != "never")


def test_a_file_that_cannot_be_written_is_named(disk, tmp_path):
    disk.store_stamp(stamp([OLD_MAC], "10.213.77.10", "ssh-ed25519 parent"))
    disk.HOST_KEY_FILE = str(tmp_path / "missing/%s")
    with pytest.raises(SystemExit, match=r"cannot set this VM's identity: .*missing/ed25519'"):
        disk.apply_at_boot(stamp([OLD_MAC], "10.213.77.10"), "own")
