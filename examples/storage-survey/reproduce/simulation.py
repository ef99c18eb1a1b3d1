"""Runs a survey program under disk.c, and builds the file that a power cut would leave."""

import os
import shutil
import signal
import subprocess
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

PAGE_BYTES = 4096
# The file that gets the faults, where it is not `db`. Any other files keep all their writes.
LOG_FILES = {"canopydb": "db/WAL-0000000000", "fjall": "db/0.jnl"}


class StepError(Exception):
    """A step did not go as planned, so the run proves nothing."""


@dataclass(frozen=True)
class Fault:
    """What happens at the nth sync. disk.c describes the kinds."""

    kind: Literal["kill", "fail", "fail-keep-dirty"]
    sync: int


@dataclass(frozen=True)
class Outcome:
    """How a program ended. The status is None if it timed out."""

    status: int | None
    output: str


def page_slice(page: int) -> slice:
    return slice(page * PAGE_BYTES, (page + 1) * PAGE_BYTES)


def resized(contents: bytes, length: int) -> bytes:
    return contents[:length].ljust(length, b"\0")


class Store:
    """A new store with the key 0, which starts out entirely on the disk."""

    def __init__(self, library: str, program: Path, preload: Path, directory: Path) -> None:
        self.program = program
        self.preload = preload
        self.directory = directory
        self.file = directory / LOG_FILES.get(library, "db")
        self.disk = directory / "disk"
        self.failed_pages = directory / "failed-pages"
        self.marks = directory / "marks"
        self.steps: list[str] = []

        # The programs call `mark KEY` after each successful commit.
        mark = directory / "mark"
        mark.write_text('#!/bin/sh\necho "$1" >> marks\n')
        mark.chmod(0o755)
        self.marks.write_text("0\n")
        created = self._execute("create", {})
        if created.status != 0:
            raise StepError(f"cannot create the store: {created.output}")
        shutil.copyfile(self.file, self.disk)
        self.failed_pages.touch()

    def acknowledged_keys(self) -> list[str]:
        return self.marks.read_text().split()

    def try_run(self, command: str, fault: Fault | None = None, timeout_seconds: int = 120) -> Outcome:
        """Runs a command of the program, which may fail but must reach its fault."""
        settings = {
            "LD_PRELOAD": str(self.preload),
            "SURVEY_FILE": str(self.file),
            "SURVEY_DISK": str(self.disk),
            "SURVEY_FAILED": str(self.failed_pages),
            "SURVEY_SYNC": str(fault.sync if fault else 0),
            "SURVEY_FAULT": fault.kind if fault else "",
        }
        outcome = self._execute(command, settings, timeout_seconds)
        if fault:
            self.steps[-1] += f" (sync {fault.sync}: {fault.kind})"
            if "injected fault" not in outcome.output:
                raise StepError(f"`{command}` did not reach sync {fault.sync}: {outcome}")
        return outcome

    def run(self, command: str, fault: Fault | None = None) -> None:
        """Like try_run, but the program must succeed unless the fault kills it."""
        outcome = self.try_run(command, fault)
        killed = fault is not None and fault.kind == "kill"
        if outcome.status != 0 and not killed:
            raise StepError(f"`{command}` failed: {outcome}")

    def unsynced_pages(self) -> list[int]:
        cached = self.file.read_bytes()
        stored = resized(self.disk.read_bytes(), len(cached))
        page_count = (len(cached) + PAGE_BYTES - 1) // PAGE_BYTES
        return [page for page in range(page_count) if cached[page_slice(page)] != stored[page_slice(page)]]

    def cut_power(self, lost_pages: Collection[int] = (), lose_length: bool = False) -> None:
        """Sets pages, or the length, back to the last sync. All other writes reach the disk, unless they failed."""
        unsynced = self.unsynced_pages()
        if not set(lost_pages).issubset(unsynced):
            raise StepError(f"cannot lose pages {lost_pages}: only {unsynced} are unsynced")
        failed = [page for page, flag in enumerate(self.failed_pages.read_bytes()) if flag]
        lost = sorted({*lost_pages, *failed})
        step = f"power cut: unsynced pages {unsynced}, lost pages {lost}"

        contents = bytearray(self.file.read_bytes())
        stored = resized(self.disk.read_bytes(), len(contents))
        for page in lost:
            contents[page_slice(page)] = stored[page_slice(page)]
        if lose_length:
            synced_length = self.disk.stat().st_size
            step += f", length {synced_length} instead of {len(contents)}"
            del contents[synced_length:]

        self.file.write_bytes(contents)
        self.disk.write_bytes(contents)
        self.failed_pages.write_bytes(b"")
        self.steps.append(step)

    def check(self) -> Outcome:
        """Reads every acknowledged key, without the preload library."""
        return self._execute("get " + " ".join(self.acknowledged_keys()), {})

    def _execute(self, command: str, settings: dict[str, str], timeout_seconds: int = 120) -> Outcome:
        self.steps.append(f"store {command}")
        environment = {"PATH": f"{self.directory}:{os.environ['PATH']}", "HOME": str(self.directory), **settings}
        with subprocess.Popen(
            [str(self.program), *command.split()],
            cwd=self.directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        ) as process:
            try:
                output, _ = process.communicate(timeout=timeout_seconds)
                return Outcome(process.returncode, output)
            except subprocess.TimeoutExpired as timeout:
                output = (timeout.output or b"").decode()
                return Outcome(None, f"{output}still running after {timeout_seconds} seconds")
            finally:
                # This also covers Ctrl-C. The program may be a script with children, so kill its whole group.
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGKILL)
