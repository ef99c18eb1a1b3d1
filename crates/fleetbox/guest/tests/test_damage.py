import os

import pytest
from damage import storage
from damage.files import BLOCK, Refusal
from damage.main import Damage

KINDS = ["flip-bit", "zero-block", "truncate"]
require_local = storage.require_local


@pytest.fixture(autouse=True)
def any_file_system(monkeypatch):
    """The host's temporary directory may be a tmpfs."""
    monkeypatch.setattr(storage, "require_local", lambda *_: None)


def prepared(kind, pattern, seed=0):
    damage = Damage(kind, str(pattern), str(seed))
    damage.prepare()
    return damage


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seed", [0, 1, 2, 2**64 - 1])
def test_damage_hits_the_data_of_a_preallocated_log(tmp_path, kind, seed):
    log = tmp_path / "log"
    log.write_bytes(bytes(5 * BLOCK + 7) + b"record" + bytes(90 * BLOCK))
    os.truncate(log, 1 << 24)
    os.utime(log, (1, 1))
    prepared(kind, tmp_path, seed).apply()
    assert b"record" not in log.read_bytes()
    assert log.stat().st_mtime == 1


@pytest.mark.parametrize("kind", KINDS)
def test_files_without_data_are_refused(tmp_path, kind):
    with pytest.raises(Refusal, match="no_match"):
        prepared(kind, tmp_path / "*").apply()
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "dangling").symlink_to("nothing")
    (tmp_path / "empty").touch()
    (tmp_path / "sparse").write_bytes(bytes(BLOCK))
    os.truncate(tmp_path / "sparse", 1 << 36)
    with pytest.raises(Refusal, match="no_data"):
        prepared(kind, tmp_path / "*").apply()


def test_seeds_go_through_the_files_by_size(tmp_path):
    for name, size in ("a", 10), ("b", 30), ("c", 0), ("d", 20):
        (tmp_path / name).write_bytes(b"x" * size)
    assert [prepared("flip-bit", tmp_path, seed).apply()["path"][-1] for seed in range(4)] == list("bdab")


@pytest.mark.parametrize(
    ("stored", "damaged"),
    [(b"096007", b"086007"), (b"\x07\x77\x01\x00", b"\x07\x77\x00\x00"), (b"\x00\x01\x77\x07", b"\x00\x00\x77\x07")],
)
def test_a_fault_test_flips_a_bit_of_its_own_value(tmp_path, stored, damaged):
    (tmp_path / "large").write_bytes(b"1796007 " * BLOCK)
    (tmp_path / "log").write_bytes(b"header " * 50 + stored)
    damage = prepared("flip-bit", tmp_path)
    damage.prefer_test_values()
    damage.apply()
    assert (tmp_path / "log").read_bytes() == b"header " * 50 + damaged


def test_an_old_block_undoes_an_append(tmp_path):
    (tmp_path / "large").write_bytes(b"x" * 9 * BLOCK)
    (tmp_path / "log").write_bytes(b"one")
    damage = prepared("old-block", tmp_path)
    with pytest.raises(Refusal, match="unchanged"):
        damage.apply()
    (tmp_path / "log").write_bytes(b"onetwo")
    damage.apply()
    assert (tmp_path / "log").read_bytes() == b"one\0\0\0"


def test_only_files_on_the_vms_disks_qualify():
    with open("/proc/self/stat") as file:
        with pytest.raises(Refusal, match="is on proc"):
            require_local(file.fileno(), "stat")
        with pytest.raises(Refusal, match="cannot be mapped"):
            storage.locate(file.fileno(), "stat", 0, ["/dev/vda"])
