"""Prints the last lines of ./check from the reports in a directory, and exits with 1 if anything has failed.

Neither libtest nor nextest lets a test skip itself while it runs. Such a test writes `NAME skipped: REASON` and passes, so it
is counted here.
"""

import re
import sys
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

SKIPPED = re.compile(r"([\w:]+) skipped: (.*)")
TOTALS = re.compile(r"^test result: \w+\. (\d+) passed; (\d+) failed", re.MULTILINE)
SLOWEST = 5
LAST_LINES = 15


@dataclass
class Count:
    passed: int = 0
    failed: list[str] = field(default_factory=list)
    # The tests of each reason.
    skipped: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    seconds: list[tuple[float, str]] = field(default_factory=list)

    def add_junit(self, report: Path) -> None:
        for case in ElementTree.parse(report).iter("testcase"):
            name = case.get("name", "")
            self.seconds.append((float(case.get("time", "0")), name))
            if case.find("failure") is not None or case.find("error") is not None:
                self.failed.append(f"{name} ({report.stem})")
            elif skip := SKIPPED.search(case.findtext("system-err", "")):
                self.skipped[skip[2]].append(name)
            else:
                self.passed += 1

    def add_libtest(self, report: Path) -> None:
        text = report.read_text(errors="replace")
        skips = dict(SKIPPED.findall(text))
        for name, reason in skips.items():
            self.skipped[reason].append(name)
        for passed, failed in TOTALS.findall(text):
            self.passed += int(passed)
            self.failed += [f"a test ({report.stem})"] * int(failed)
        self.passed -= len(skips)


def lines(path: Path) -> list[str]:
    return path.read_text(errors="replace").splitlines() if path.exists() else []


def main(results: Path, status: int) -> int:
    count = Count()
    for report in sorted(results.glob("*.xml")):
        count.add_junit(report)
    for report in sorted(results.glob("*.log")):
        count.add_libtest(report)

    for seconds, name in sorted(count.seconds, reverse=True)[:SLOWEST]:
        print(f"slowest: {seconds:4.0f} s {name}")
    for reason, names in sorted(count.skipped.items()):
        more = f" and {len(names) - 1} more" if len(names) > 1 else ""
        print(f"skipped: {reason} ({names[0]}{more})")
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
    sys.exit(main(Path(sys.argv[1]), int(sys.argv[2])))
