"""Holds real processes, as the eager model of a crash test does."""

import os
import select
import signal
import subprocess
import sys
import time

import pytest
from crash.holds import ThreadHolds


@pytest.fixture
def holds():
    yield ThreadHolds()
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)


def only_child(pid):
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        found = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, check=False).stdout
        if found:
            return int(found)
    raise TimeoutError


def next_stopped(holds):
    stopped = []
    while not stopped:
        assert select.select([holds.stops], [], [], 30)[0]
        stopped = holds.take_stopped()
    return stopped


def test_a_parent_in_vfork_does_not_block_the_release_of_its_child(holds, tmp_path):
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    # posix_spawn uses vfork, and its child opens the FIFO before it calls exec.
    spawn = f"os.posix_spawn('/bin/true', ['true'], {{}}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, '{fifo}', 0, 0)])"
    with subprocess.Popen(
        [sys.executable, "-c", f"import os; {spawn}; print('done')"], stdout=subprocess.PIPE
    ) as parent:
        child = only_child(parent.pid)
        assert holds.hold(parent.pid) and holds.hold(child)
        assert next_stopped(holds) == [child]
        holds.release({child})
        fifo.write_text("")
        assert next_stopped(holds) == [parent.pid]
        holds.release({parent.pid})
        assert parent.stdout.read() == b"done\n"


def test_a_parent_can_wait_for_a_child_that_was_killed_while_it_was_held(holds):
    script = "sleep 60 & wait; echo done; read -r _"
    with subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        child = only_child(parent.pid)
        assert holds.hold(child)
        assert next_stopped(holds) == [child]
        os.kill(child, signal.SIGKILL)
        holds.release({child})
        while True:
            ready = select.select([holds.stops, parent.stdout], [], [], 30)[0]
            assert ready, "the parent is still waiting"
            if parent.stdout in ready:
                break
            holds.take_stopped()
        assert parent.stdout.readline() == b"done\n"
