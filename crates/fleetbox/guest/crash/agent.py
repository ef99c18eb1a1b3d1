"""Answers the host's requests. Each is a line of JSON that names a method of `Agent` and its arguments."""

import json
import os
import signal
import sys
import time
from typing import TYPE_CHECKING

import handover

from . import channel
from .disk import Disk
from .leftovers import Baseline, ChangedFiles, ipc_objects
from .restart import Restart, volatile_file_since
from .system import RUN_DIR, Failure, native, printable

# Most forks need neither, and imports are slow in an emulated guest.
if TYPE_CHECKING:
    from .fault_run import FaultRun
    from .files import Comparison
    from .marks import MarkCollector
    from .recorder import Recorder

# How long processes that are ending may take to let go of the disk.
RELEASE_PATIENCE_S = 5
BACKUPS_MAX = 64


class Agent:
    baseline: Baseline
    recorder: "Recorder | None" = None
    fault_run: "FaultRun"
    marks: "MarkCollector"
    comparison: "Comparison"
    restart: "Restart | None" = None

    def __init__(self, disk: Disk, options: str) -> None:
        self.disk = disk
        self.options = options
        # File times lag behind the clock by up to one timer tick.
        self.started_s = time.time() - 0.01
        self.first_ipc_objects = ipc_objects()

    def release(self) -> None:
        self.disk.release(RELEASE_PATIENCE_S)

    def claim_mount_point(self) -> None:
        self.disk.require_unused_mount_point()

    def format(self, user: str, adopt: bool, will_fill: bool) -> "dict[str, object]":
        from . import layout

        self.disk.format(self.options, user, adopt, will_fill)
        parts = layout.of(self.disk)
        return {part: [{"start": it.start, "end": it.stop} for it in ranges] for part, ranges in parts.items()}

    def other_mounts(self) -> "list[str]":
        return [printable(path) for path in self.disk.mounted_at() if path != self.disk.mount_point]

    def volatile_state(self) -> "dict[str, object]":
        file = volatile_file_since(self.started_s)
        return {"file": file and printable(file), "has_ipc_object": ipc_objects() != self.first_ipc_objects}

    def listen_for_forks(self) -> None:
        # Do this before the snapshot, so that no fork has to.
        from . import fault_run, recorder  # noqa: F401

        self.restart = Restart()
        calls = handover.listen(RUN_DIR)

        def answer_call() -> None:
            handover.take_streams(os.read(calls, 32))
            channel.send("done", None)

        channel.readers[calls] = answer_call

    def begin_workload(self, options: str, model: str, tracks_files: bool) -> None:
        from .recorder import Recorder

        self.recorder = Recorder(self.disk, options, model, tracks_files)
        self.marks = self.recorder.marks

    def open_output(self) -> "dict[str, object]":
        return self.marks.open_output()

    def close_output(self, number: int) -> str:
        return self.marks.outputs[number].finish()

    def acknowledge_marks(self) -> None:
        self.marks.acknowledge()

    def note_mark(self) -> None:
        channel.send("host_mark", None)
        if self.recorder:
            self.recorder.send_changes()

    def end_workload(self, allowed_outside: "list[str]") -> "dict[str, object]":
        assert self.recorder
        return self.recorder.finish([native(path) for path in allowed_outside])

    def begin_fault_run(self, free_bytes: "int | None", measures_space: bool) -> None:
        from .fault_run import FaultRun

        self.fault_run = FaultRun(self.disk, self.options, free_bytes)
        self.marks = self.fault_run.marks
        if measures_space:
            self.fault_run.watch_free_space()

    def close_marks(self) -> None:
        self.marks.stop_listening()

    def end_fault_run(self, marks: str) -> "dict[str, object]":
        self.write_marks(marks)
        return self.fault_run.finish()

    def take_baseline(self, back_up: "list[str]") -> None:
        self.restart = self.restart or Restart()
        self.baseline = Baseline([native(path) for path in back_up], ignored=self.restart.id_copies)

    def begin_restart(self, restarts_journal: bool) -> None:
        self.restart = self.restart or Restart()
        self.restart.begin(restarts_journal)

    def end_restart(self) -> "dict[str, object]":
        assert self.restart
        return self.restart.end()

    def write_marks(self, marks: str) -> None:
        with open(RUN_DIR + "/marks", "wb") as file:
            file.write(marks.encode())

    def mount(self, marks: str) -> None:
        self.write_marks(marks)
        self.disk.mount(self.options)

    def clean_up(self) -> "dict[str, object] | None":
        """Returns None if the fork can check another state."""
        try:
            self.disk.release(patience_s=0.2)
            self.baseline.restore()
        except Failure as failure:
            paths = failure.paths[:BACKUPS_MAX] if isinstance(failure, ChangedFiles) else []
            return {"reason": printable(str(failure)), "changed_files": [printable(path) for path in paths]}
        return None

    def list_files(self, state: str, offsets: "list[int]", limit_s: float) -> "dict[int, str] | None":
        from . import layout
        from .files import Comparison

        if state == "before":
            self.comparison = Comparison()
        self.disk.mount(self.options)
        try:
            chunks = layout.data_chunks(self.disk) if offsets and state != "before" else []
            return self.comparison.add(state, self.disk.mount_point, offsets, chunks, limit_s)
        finally:
            self.release()

    def compare_files(self, also: "list[str]") -> "dict[str, object]":
        return self.comparison.differences([native(path) for path in also])


def main() -> None:
    device, mount_point, file_system, options = sys.argv[1:]
    agent = Agent(Disk(device, mount_point, file_system), options)
    os.chdir("/")
    os.umask(0o022)
    os.makedirs(RUN_DIR, exist_ok=True)
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    # The workload's terminal must not hang up on this process, nor `pkill python3` end it.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    with open("/proc/self/comm", "w") as name:
        name.write("fleetbox-crash")
    received = bytearray()

    def read_requests() -> None:
        piece = os.read(0, 64 << 10)
        if not piece:
            os._exit(0)
        received.extend(piece)
        *lines, unfinished = received.split(b"\n")
        received[:] = unfinished
        for line in lines:
            arguments = json.loads(line)
            try:
                channel.send("done", getattr(agent, arguments.pop("request"))(**arguments))
            except (Failure, OSError) as error:
                channel.send("failed", printable(str(error)))

    channel.readers[0] = read_requests
    # The host waits for this, so no request is left in the buffer through which this program was read.
    channel.send("done", None)
    try:
        channel.run_forever()
    except Exception as error:
        channel.send("broken", repr(error))


if __name__ == "__main__":
    main()
