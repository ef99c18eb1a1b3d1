"""One run of ./check: turns the chosen suites into jobs, runs them, and gives each suite its result."""

import functools
import os
import shlex
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from count import Count, print_details
from jobs import Job, announce, run_jobs, shell
from listing import print_columns
from passes import Pass, Passes, current_commit
from rust_tests import RustJob
from snapshots import generated_snapshots, trim_added
from suites import QUICK
from table import Script, Suite, Table, Tests

# One would often leave a core idle, and more would make the emulated guests slow each other down.
CI_STEPS_AT_ONCE = 2
EXIT_FAILED = 1
EXIT_NOTHING_RAN = 3
EXIT_INTERRUPTED = 130


@functools.cache
def succeeds(probe: str) -> bool:
    return subprocess.run(shell(probe), stdin=subprocess.DEVNULL, capture_output=True, check=False).returncode == 0


@dataclass
class SuiteRun:
    suite: Suite
    # The steps that are going to run, and what the host lacks for the others.
    steps: list[Tests | Script] = field(default_factory=list)
    lacking: set[str] = field(default_factory=set)
    jobs: list[Job] = field(default_factory=list)
    passed: Pass | None = None
    # Includes its prerequisites, and any steps of other suites that ran in between.
    seconds: float = 0

    def has_ended(self) -> bool:
        return sum(job.has_ended for job in self.jobs) == len(self.steps)

    def failed_steps(self) -> list[str]:
        return [step.name for step, job in zip(self.steps, self.jobs, strict=False) if job.failure]

    def result(self) -> str:
        if self.passed:
            return f"passed on {self.passed.commit}" + ("" if self.jobs else ", in an earlier run")
        if failed := self.failed_steps():
            return f"FAILED: {', '.join(failed)}"
        if not self.has_ended():
            return "interrupted" if self.jobs else "not run"
        if self.lacking:
            others = "; its other steps passed" if self.steps else ""
            return f"not possible on this host: it needs {' and '.join(sorted(self.lacking))}{others}"
        return "only run in part"


class Run:
    def __init__(
        self, table: Table, suites: Sequence[Suite], reports: Path, scratch: Path, *, only: Sequence[str], resumes: bool
    ) -> None:
        self.table = table
        self.reports = reports
        self.scratch = scratch
        self.only = only
        step_names = {step.name for suite in suites for step in suite.steps}
        self.test_texts = [text for text in only if text not in step_names]
        self.passes = Passes(reports.parent / "passed")
        self.suites = [self.choose_steps(suite, resumes=resumes) for suite in suites]
        self.jobs: list[Job] = []
        # Prerequisites to get although no step uses them.
        self.prefetched: list[str] = []

    def choose_steps(self, suite: Suite, *, resumes: bool) -> SuiteRun:
        if resumes and (passed := self.passes.get(suite.name)):
            return SuiteRun(suite, passed=passed, seconds=passed.seconds)
        run = SuiteRun(suite)
        for step in suite.steps:
            if self.only and step.name not in self.only and not (self.test_texts and isinstance(step, Tests)):
                continue
            needs = [self.table.needs[name] for name in suite.needs_of(step)]
            lacking = {need.description for need in needs if not succeeds(need.probe)}
            run.lacking |= lacking
            if not lacking:
                run.steps.append(step)
        return run

    def execute(self) -> None:
        # All passes go before the first suite starts. Otherwise, resuming this run would skip the suites that it
        # never reached.
        for run in self.suites:
            if not run.passed and not self.only:
                self.passes.forget(run.suite.name)
        pending = [run for run in self.suites if run.steps]
        if not pending:
            return
        used = [name for run in pending for step in run.steps for name in run.suite.prerequisites_of(step)]
        prerequisites = self.table.prerequisites(used + self.prefetched)
        packages = " ".join(prerequisite.packages for prerequisite in prerequisites.values())
        variables = {**os.environ, "CHECK_PREREQUISITES": " ".join(prerequisites)}
        if code := subprocess.call(shell(f"{self.table.prepare} {shlex.quote(packages)}"), env=variables):
            raise SystemExit(code)

        self.run_together([run for run in pending if run.suite.in_ci], at_once=CI_STEPS_AT_ONCE)
        for run in pending:
            if not run.suite.in_ci:
                self.run_together([run], at_once=1)

    def run_together(self, runs: Sequence[SuiteRun], at_once: int) -> None:
        began = time.monotonic()
        snapshots_before = generated_snapshots()
        first_commit = current_commit()
        jobs = self.plan(runs)
        self.jobs += jobs
        for job in run_jobs(jobs, at_once, self.scratch):
            for run in (run for run in runs if job in run.jobs):
                run.seconds = time.monotonic() - began
                if job.failure:
                    self.passes.forget(run.suite.name)
                elif run.has_ended() and not (run.failed_steps() or run.lacking or self.only):
                    # Scripts are read while the suite runs, so an edit in that time counts.
                    commit = " and ".join(dict.fromkeys([first_commit, current_commit()]))
                    run.passed = Pass(commit, run.seconds)
                    self.passes.record(run.suite.name, run.passed)
        trim_added(snapshots_before)

    def plan(self, runs: Sequence[SuiteRun]) -> list[Job]:
        """Returns the prerequisites' jobs, and then the steps' in the table's order."""
        jobs: dict[str, Job] = {}

        def jobs_for(names: Sequence[str]) -> list[Job]:
            needed = {name: it for name, it in self.table.prerequisites(names).items() if it.command}
            for name, prerequisite in needed.items():
                if name not in jobs:
                    jobs[name] = Job(name, prerequisite.command, jobs_for(prerequisite.uses), self.reports)
            return [jobs[name] for name in needed]

        for run in runs:
            step_jobs: dict[str, Job] = {}
            for step in run.steps:
                name = f"{run.suite.name}.{step.name}"
                after = jobs_for(run.suite.prerequisites_of(step))
                after += [step_jobs[earlier] for earlier in step.after if earlier in step_jobs]
                if isinstance(step, Script):
                    job = Job(name, step.command, after, self.reports)
                else:
                    only = [] if step.name in self.only else self.test_texts
                    job = RustJob(
                        name, after, self.reports, step=step, table=self.table, only=only, in_ci=run.suite.in_ci
                    )
                job.mostly_waits = step.mostly_waits
                job.uses_spare_time = step.uses_spare_time and len(runs) > 1
                step_jobs[step.name] = job
                run.jobs.append(job)
        jobs_for(self.prefetched)
        return [*jobs.values(), *(job for run in runs for job in run.jobs)]

    def report(self, *, is_interrupted: bool) -> int:
        """Prints the last lines, and returns the exit code."""
        announce("the result")
        ended = [job for job in self.jobs if job.has_ended]
        count = Count()
        for job in ended:
            count.add_job(job)
        print(f"reports: {self.reports}")
        print_details(count, ended)
        rows = [[run.suite.name, f"{run.seconds / 60:.1f}", run.result()] for run in self.suites]
        print_columns([["suite", "minutes", "result"], *rows])
        if others := {suite.name for suite in self.table.suites} - {QUICK, *(run.suite.name for run in self.suites)}:
            print(f"left out: {len(others)} other suites, which ./check --list shows")

        if is_interrupted:
            print("interrupted; add --resume to skip the suites that have passed")
            return EXIT_INTERRUPTED
        # A run in which only a script has failed must not end with "0 failed".
        failed = len(count.failed) or sum(job.failure is not None for job in ended)
        if not failed and not self.has_checked_anything():
            print("error: nothing ran" + (f" that matches {' or '.join(self.only)}" if self.only else ""))
            return EXIT_NOTHING_RAN
        print(f"{count.passed} passed, {failed} failed, {sum(map(len, count.skipped.values()))} skipped")
        return EXIT_FAILED if failed else 0

    def has_checked_anything(self) -> bool:
        steps = [job for run in self.suites for job in run.jobs if not isinstance(job, RustJob) or job.expected]
        return bool(steps) or any(run.passed for run in self.suites)
