"""The parts of the crash agent that need neither root nor a disk."""

import os
import shutil
import subprocess
from types import SimpleNamespace

import pytest
from crash import channel, ext4, files, leftovers, marks, restart, start_limits, system, watch


@pytest.fixture
def collector(tmp_path, monkeypatch):
    monkeypatch.setattr(marks, "REPLIES", str(tmp_path / "replies"))
    monkeypatch.setattr(marks, "COMMANDS", [str(tmp_path / "mark")])
    monkeypatch.setattr(channel, "readers", {})
    collector = marks.MarkCollector(lambda texts, is_awaited: collector.seen.append((texts, is_awaited)))
    collector.seen = []
    return collector


def print_to(path, data):
    with open(os.open(path, os.O_WRONLY | os.O_NOCTTY), "wb") as stream:
        stream.write(data)


def test_a_printed_mark_precedes_a_later_call(collector):
    print_to(collector.open_output()["stdout"], b"noise\nmark printed\n")
    collector.take_calls(["12 called twice"])
    assert collector.seen == [(["printed"], False), (["called twice"], True)]


def test_a_mark_counts_only_once_its_line_is_complete(collector):
    stdout = collector.open_output()["stdout"]
    print_to(stdout, b"mark row 1")
    collector.take_calls([])
    assert collector.seen == []
    print_to(stdout, b"0")
    collector.outputs[0].finish()
    assert collector.seen == [(["row 10"], False)]


def test_standard_error_places_no_mark_and_only_its_end_is_kept(collector):
    print_to(collector.open_output()["stderr"], b"mark no\n" * 100 + b"\xff" * 9000)
    tail = collector.outputs[0].finish().split("\n")
    assert (collector.seen, len(tail), len(tail[-1])) == ([], marks.TAIL_LINES, marks.LINE_BYTES_MAX)


def test_a_caller_cannot_name_the_file_that_is_acknowledged(collector, tmp_path):
    (tmp_path / "other").write_text("kept")
    collector.take_calls(["../other text"])
    collector.acknowledge()
    assert (tmp_path / "other").read_text() == "kept"


def test_an_existing_mark_command_stays(tmp_path):
    (tmp_path / "mark").write_text("the user's")
    assert not marks.install_command(str(tmp_path / "mark"))
    assert (tmp_path / "mark").read_text() == "the user's"


def baseline_with(monkeypatch, changes, back_up=()):
    events = [watch.Change(str(path), kind) for path, kind in changes]
    monkeypatch.setattr(watch, "OutsideWatch", lambda: SimpleNamespace(changes=lambda: events))
    return leftovers.Baseline([str(path) for path in back_up], ignored=[])


def test_new_files_are_removed_and_backed_up_ones_restored(tmp_path, monkeypatch):
    log, new = tmp_path / "log", tmp_path / "new"
    log.write_text("old")
    changes = [(log, watch.MODIFY), (new, watch.CREATE), (new / "inner", watch.MODIFY)]
    baseline = baseline_with(monkeypatch, changes, back_up=[log])
    log.write_text("much longer")
    (new / "inner").mkdir(parents=True)
    baseline.restore_files()
    assert (log.read_text(), new.exists()) == ("old", False)


@pytest.mark.parametrize("events", [watch.MODIFY, watch.MOVED_TO, watch.DELETE | watch.CREATE, watch.OVERFLOW])
def test_a_change_that_cannot_be_undone_forbids_reuse(tmp_path, monkeypatch, events):
    file = tmp_path / "state"
    file.write_text("recovered")
    with pytest.raises(system.Failure, match="state"):
        baseline_with(monkeypatch, [(file, events)]).restore_files()
    assert file.exists()


@pytest.mark.parametrize(
    ("name", "cgroup", "is_system"),
    [
        ("(sleep)", "/system.slice/app.service", False),
        ("systemd", "/system.slice/app.service", False),
        ("sleep", "/user.slice/session-1.scope", False),
        ("systemctl", "/user.slice/session-1.scope", False),
        ("systemctl", "/", True),
        ("(sd-pam)", "/user.slice/user@1000.service/init.scope", True),
        ("(udev-worker)", "/system.slice/systemd-udevd.service/udev", True),
        ("sshd", "/system.slice/ssh.service", True),
    ],
)
def test_a_service_is_a_leftover_even_before_it_executes_its_program(monkeypatch, name, cgroup, is_system):
    monkeypatch.setattr(leftovers, "process_name", lambda _: name)
    monkeypatch.setattr(leftovers, "read", lambda _: f"0::{cgroup}\n")
    assert leftovers.is_system_process("1") == is_system


@pytest.mark.parametrize("create", [os.mkdir, os.mkfifo, lambda path: os.symlink("owner", path)])
def test_a_lock_in_memory_need_not_be_a_regular_file(tmp_path, monkeypatch, create):
    monkeypatch.setattr(restart, "VOLATILE_DIRS", (str(tmp_path),))
    assert restart.volatile_file_since(0) is None
    create(tmp_path / "lock")
    assert restart.volatile_file_since(0) == str(tmp_path / "lock")


def test_start_limits_are_reset_only_after_a_unit_has_started(tmp_path, monkeypatch):
    commands = []
    monkeypatch.setattr(start_limits, "run", lambda *words, **_: commands.append(" ".join(words)))
    monkeypatch.setattr(start_limits, "SYSTEM_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setattr(start_limits, "USER_RUNTIME_DIRS", str(tmp_path / "user"))
    of_system, of_user = tmp_path / "systemd/units", tmp_path / "user/1000/systemd/units"
    of_system.mkdir(parents=True)
    limits = start_limits.StartLimits()
    limits.reset()
    assert commands == []
    os.utime(of_system, (1, 1))
    of_user.mkdir(parents=True)
    limits.reset()
    limits.reset()
    assert [command.split("systemctl ")[1] for command in commands] == ["reset-failed", "--user reset-failed"]


def test_lost_content_of_the_same_length_is_a_difference(tmp_path):
    comparison = files.Comparison()
    comparison.add("before", str(tmp_path), [], [], 60)
    for name in ("kept", "zeroed", "lost"):
        (tmp_path / name).write_text("data")
    comparison.add("uncrashed", str(tmp_path), [], [], 60)
    (tmp_path / "zeroed").write_bytes(bytes(4))
    (tmp_path / "lost").unlink()
    comparison.add("crashed", str(tmp_path), [], [], 60)
    assert [os.path.basename(file["path"]) for file in comparison.differences([])["files"]] == ["lost", "zeroed"]


def test_a_listing_past_its_limit_is_not_taken_for_complete(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "FILES_MAX", 1)
    (tmp_path / "file").touch()
    assert files.Comparison().add("before", str(tmp_path), [], [], 60) is None


@pytest.mark.skipif(not shutil.which("debugfs"), reason="needs e2fsprogs")
def test_the_journal_is_where_debugfs_finds_it(tmp_path):
    image = tmp_path / "disk"
    subprocess.run(["mke2fs", "-q", "-t", "ext4", "-b", "4096", image, "300M"], check=True)
    blocks = subprocess.check_output(["debugfs", "-R", "blocks <8>", image]).split()
    offsets = [offset for extent in ext4.journal(SimpleNamespace(device=image)) for offset in extent[::4096]]
    assert offsets == [int(block) * 4096 for block in blocks]


def test_a_failing_program_is_reported_in_its_own_words():
    with pytest.raises(system.Failure, match="no space"):
        system.run("sh", "-c", "echo no space >&2; false")


def test_an_open_file_keeps_only_its_own_directory_in_use(tmp_path):
    (tmp_path / "data-old").mkdir()
    with open(tmp_path / "data-old/file", "w"):
        assert system.user_ids_of(str(tmp_path / "data-old")) == [str(os.getpid())]
        assert system.user_ids_of(str(tmp_path / "data")) == []
