"""Runs shell commands in the order of their dependencies, and shows their output as it arrives."""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

POLL_S = 0.1
BEGAN = time.monotonic()


def shell(command: str) -> list[str]:
    return ["bash", "-euo", "pipefail", "-c", f". scripts/check/steps.sh; {command}", "check"]


def announce(text: str) -> None:
    minutes, seconds = divmod(int(time.monotonic() - BEGAN), 60)
    print(f"== {text} (at {minutes}:{seconds:02})", flush=True)


class Job:
    """One step of a suite, or one prerequisite."""

    def __init__(self, name: str, command: str, after: Sequence["Job"], reports: Path) -> None:
        self.name = name
        self.command = command
        self.after = after
        self.log = reports / f"{name}.log"
        self.junit = reports / f"{name}.xml"
        self.mostly_waits = False
        self.uses_spare_time = False
        self.has_ended = False
        self.failure: str | None = None
        self.seconds = 0.0

    def needs_a_core(self) -> bool:
        return not (self.mostly_waits or self.uses_spare_time)

    def prepare(self) -> None:
        """Called when all jobs in `after` have passed."""

    def missing_evidence(self) -> str | None:
        """Why exit code 0 is not enough for a pass, if it is not."""
        return None

    def end(self, failure: str | None) -> None:
        self.failure = failure
        self.has_ended = True
        announce(f"{self.name} FAILED: {failure}" if failure else f"{self.name} took {self.seconds:.0f} s")


class RunningJob:
    def __init__(self, job: Job, scratch: Path) -> None:
        announce(job.name)
        self.job = job
        self.began = time.monotonic()
        self.scratch = tempfile.mkdtemp(prefix="", dir=scratch)
        job.prepare()
        variables = {**os.environ, "CHECK_SCRATCH": self.scratch, "CHECK_JUNIT": str(job.junit)}
        command = f"lower_priority; {job.command}" if job.uses_spare_time else job.command
        # A pipe would stay open for as long as any daemon that has inherited it.
        with job.log.open("ab") as log:
            self.shown_bytes = log.tell()
            self.process = subprocess.Popen(
                shell(command), stdout=log, stderr=log, env=variables, start_new_session=job.uses_spare_time
            )

    def poll(self) -> None:
        code = self.process.poll()
        self.show_output(is_complete=code is not None)
        if code is not None:
            shutil.rmtree(self.scratch, ignore_errors=True)
            self.job.seconds = time.monotonic() - self.began
            self.job.end(f"exit code {code}" if code else self.job.missing_evidence())

    def show_output(self, *, is_complete: bool) -> None:
        with self.job.log.open("rb") as log:
            log.seek(self.shown_bytes)
            for line in log:
                if not (line.endswith(b"\n") or is_complete):
                    break
                self.shown_bytes += len(line)
                sys.stdout.buffer.write(f"{self.job.name} | ".encode() + line.rstrip(b"\n") + b"\n")
        sys.stdout.buffer.flush()


def run_jobs(jobs: Sequence[Job], at_once: int, scratch: Path) -> Iterator[Job]:
    """Always starts the first job that is ready. Yields each job when it has ended."""
    waiting = list(jobs)
    running: list[RunningJob] = []
    while waiting or running:
        for job in list(waiting):
            has_room = not job.needs_a_core() or sum(it.job.needs_a_core() for it in running) < at_once
            if failed := [earlier.name for earlier in job.after if earlier.failure]:
                waiting.remove(job)
                job.end(f"it cannot run without {failed[0]}")
                yield job
            elif has_room and all(earlier.has_ended for earlier in job.after):
                waiting.remove(job)
                running.append(RunningJob(job, scratch))
        time.sleep(POLL_S)
        for process in list(running):
            process.poll()
            if process.job.has_ended:
                running.remove(process)
                yield process.job
