"""Runs a step's Rust tests, and checks that each of them was reported."""

import os
import shlex
import subprocess
from collections.abc import Sequence
from pathlib import Path
from xml.etree import ElementTree

from count import TOTALS, Count
from jobs import Job, shell
from selection import RustTest, filterset, read_tests, selected
from table import Table, Tests


class RustJob(Job):
    def __init__(
        self,
        name: str,
        after: Sequence[Job],
        reports: Path,
        *,
        step: Tests,
        table: Table,
        only: Sequence[str],
        in_ci: bool,
    ) -> None:
        # The command depends on the list of tests, which the build writes.
        super().__init__(name, "true", after, reports)
        self.listing = reports / "tests.json"
        self.step = step
        self.table = table
        self.only = only
        self.in_ci = in_ci
        self.expected: list[RustTest] = []
        self.may_be_empty = bool(only)

    def prepare(self) -> None:
        if self.step.is_kvm_repeat and subprocess.call(shell("has_kvm")) != 0:
            self.may_be_empty = True
            return
        tests = selected(self.step, self.table, read_tests(self.listing))
        self.expected = [test for test in tests if not self.only or any(text in test.name for text in self.only)]
        if self.expected:
            self.command = f"export FLEETBOX_REQUIRE=fake,qemu; {self.step.prefix} {self.runner()}"

    def runner(self) -> str:
        if self.step.libtest:
            return f"{self.step.libtest} --include-ignored --exact {shlex.join(test.name for test in self.expected)}"
        config = self.junit.with_suffix(".toml")
        config.write_text(f"[profile.default.junit]\npath = '''{self.junit}'''\nstore-success-output = true\n")
        options = [f"--tool-config-file=check:{config}", f"--test-threads={self.threads()}"]
        options += ["--status-level=slow" if self.step.is_light else "--status-level=pass", "--final-status-level=fail"]
        options += [f"--run-ignored={self.step.ignored}", "-E", filterset(self.step, self.table), "--", *self.only]
        return f'cargo nextest run --no-input-handler "${{built[@]}}" {shlex.join(options)}'

    def threads(self) -> int:
        cores = os.cpu_count() or 1
        if self.in_ci and not self.step.is_light:
            # Another step has half of the cores.
            return max(cores // 2, 1)
        # Tests often wait, so one more than there are cores keeps all busy.
        return cores + 1

    def missing_evidence(self) -> str | None:
        if not self.expected:
            return None if self.may_be_empty else "it selects no test"
        reported = self.reported_tests()
        if reported != len(self.expected):
            return f"it reported {reported} of its {len(self.expected)} tests"
        count = Count()
        count.add_job(self)
        return None if count.passed else "all of its tests skipped themselves"

    def reported_tests(self) -> int:
        if self.step.libtest:
            # Any earlier totals are from child processes.
            totals = TOTALS.findall(self.log.read_text(errors="replace"))
            return int(totals[-1][0]) if totals else 0
        return len(ElementTree.parse(self.junit).findall(".//testcase")) if self.junit.exists() else 0
