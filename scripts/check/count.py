"""Counts the tests in the reports of ./check, and prints what was slow, skipped or broken.

Neither libtest nor nextest lets a test skip itself while it runs. Such a test writes `NAME skipped: REASON` and passes, so it
is counted here. The scenarios that share the VMs of one test are counted one by one, from the lines that they write.
"""

import re
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

from jobs import Job

# A format string such as the kernel's "cpu %d skipped: idling" names no test.
SKIPPED = re.compile(r"(?<![%\w:])([\w:]+) skipped: (.*)")
SCENARIO_STARTED = re.compile(r"scenario (conformance::\S+) started")
SCENARIO_ENDED = re.compile(r"scenario (conformance::\S+) ended after ([\d.]+) s")
TOTALS = re.compile(r"^test result: \w+\. (\d+) passed; (\d+) failed", re.MULTILINE)
SHARING_TEST = re.compile(r"^test \S+on_one_(?:fork|pair) \.\.\. ", re.MULTILINE)
SLOWEST_STEPS = 10
SLOWEST_TESTS = 20
LAST_LINES = 15


@dataclass(order=True)
class Timing:
    seconds: float
    name: str


@dataclass
class Count:
    passed: int = 0
    failed: list[str] = field(default_factory=list)
    # The tests of each reason.
    skipped: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    # The tests that ran to their end in at least one report.
    covered: set[str] = field(default_factory=set)
    timings: list[Timing] = field(default_factory=list)

    def add_job(self, job: Job) -> None:
        if job.junit.exists():
            self.add_junit(job.junit)
        elif job.log.exists():
            self.add_libtest(job.log)

    def add_junit(self, report: Path) -> None:
        for case in ElementTree.parse(report).iter("testcase"):
            name = case.get("name", "")
            output = case.findtext("system-err", "")
            skips = dict(SKIPPED.findall(output))
            self.timings.append(Timing(float(case.get("time", "0")), f"{name} ({report.stem})"))
            ended = dict(SCENARIO_ENDED.findall(output))
            for scenario in ended:
                self.add_outcome(scenario, skips.get(scenario))
            if case.find("failure") is not None or case.find("error") is not None:
                unfinished = (scenario for scenario in SCENARIO_STARTED.findall(output) if scenario not in ended)
                self.failed.append(f"{next(unfinished, name)} ({report.stem})")
            elif (skip := case.find("skipped")) is not None:
                self.add_outcome(name, skip.get("message") or "no reason")
            elif not ended:
                self.add_outcome(name, next(iter(skips.values()), None))

    def add_outcome(self, name: str, skip_reason: str | None) -> None:
        if skip_reason is None:
            self.passed += 1
            self.covered.add(name)
        else:
            self.skipped[skip_reason].append(name)

    def add_libtest(self, report: Path) -> None:
        text = report.read_text(errors="replace")
        skips = dict(SKIPPED.findall(text))
        for name, reason in skips.items():
            self.skipped[reason].append(name)
        for passed, failed in TOTALS.findall(text):
            self.passed += int(passed)
            self.failed += [f"a test ({report.stem})"] * int(failed)
        self.passed += len(SCENARIO_ENDED.findall(text)) - len(SHARING_TEST.findall(text)) - len(skips)


def lines(path: Path) -> list[str]:
    return path.read_text(errors="replace").splitlines() if path.exists() else []


def print_slowest(kind: str, timings: list[Timing], limit: int) -> None:
    for timing in sorted(timings, reverse=True)[:limit]:
        print(f"slow {kind}: {timing.seconds:4.0f} s {timing.name}")


def print_skips(count: Count) -> None:
    """A scenario that skips itself on the fake backend is only worth a line if no real guest has run it either."""
    for reason, names in sorted(count.skipped.items()):
        if uncovered := sorted(set(names) - count.covered):
            more = f" and {len(uncovered) - 1} more" if len(uncovered) > 1 else ""
            print(f"not covered by this run: {reason} ({uncovered[0]}{more})")


def print_details(count: Count, jobs: Sequence[Job]) -> None:
    print_slowest("step", [Timing(job.seconds, job.name) for job in jobs], SLOWEST_STEPS)
    print_slowest("test", count.timings, SLOWEST_TESTS)
    print_skips(count)
    for line in dict.fromkeys(line for job in jobs for line in lines(job.log) if line.startswith("left out: ")):
        print(line)
    failed_jobs = [job for job in jobs if job.failure]
    # Their output may be far above.
    for job in failed_jobs:
        for line in lines(job.log)[-LAST_LINES:]:
            print(f"{job.name} | {line}")
    for what in count.failed + [f"the step {job.name}: {job.failure}" for job in failed_jobs]:
        print(f"FAILED: {what}")
