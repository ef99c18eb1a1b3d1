"""Prints the last lines of ./check from the reports in a directory, and exits with 1 if anything has failed.

Usage: count.py RESULTS EXIT_STATUS KEPT_RUNS

Neither libtest nor nextest lets a test skip itself while it runs. Such a test writes `NAME skipped: REASON` and passes, so it
is counted here. The scenarios that share the VMs of one test are counted one by one, from the lines that they write.
"""

import re
import shutil
import sys
import time
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

SKIPPED = re.compile(r"([\w:]+) skipped: (.*)")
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


def keep_reports(results: Path, kept_runs: Path) -> Path:
    kept = kept_runs / time.strftime("%Y%m%d-%H%M%S")
    kept.mkdir(parents=True, exist_ok=True)
    for pattern in ("*.xml", "*.log", "*.beside", "step-times"):
        for report in results.glob(pattern):
            shutil.copy(report, kept)
    return kept


def print_slowest(kind: str, timings: list[Timing], limit: int) -> None:
    for timing in sorted(timings, reverse=True)[:limit]:
        print(f"slow {kind}: {timing.seconds:4.0f} s {timing.name}")


def print_skips(count: Count) -> None:
    """A scenario that skips itself on the fake backend is only worth a line if no real guest has run it either."""
    for reason, names in sorted(count.skipped.items()):
        if uncovered := sorted(set(names) - count.covered):
            more = f" and {len(uncovered) - 1} more" if len(uncovered) > 1 else ""
            print(f"not covered by this run: {reason} ({uncovered[0]}{more})")


def main(results: Path, status: int, kept_runs: Path) -> int:
    print(f"reports: {keep_reports(results, kept_runs)}")
    count = Count()
    for report in sorted(results.glob("*.xml")):
        count.add_junit(report)
    for report in sorted(results.glob("*.log")):
        count.add_libtest(report)

    step_times = (line.split(" ", 1) for line in lines(results / "step-times"))
    print_slowest("step", [Timing(float(seconds), name) for seconds, name in step_times], SLOWEST_STEPS)
    print_slowest("test", count.timings, SLOWEST_TESTS)
    print_skips(count)
    for line in dict.fromkeys(lines(results / "left-out")):
        print(line)
    steps = lines(results / "failed-steps") or (["the last one above"] if status else [])
    # The output of a step that ran beside others is far above.
    for step in steps:
        for line in lines(results / f"{step.split()[0]}.beside")[-LAST_LINES:]:
            print(f"{step}: {line}")
    for what in count.failed + [f"the step {step}" for step in steps]:
        print(f"FAILED: {what}")

    # A run in which only a step has failed must not end with "0 failed".
    failed = len(count.failed) or len(steps)
    skipped = sum(map(len, count.skipped.values()))
    print(f"{count.passed} passed, {failed} failed, {skipped} skipped")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[3])))
