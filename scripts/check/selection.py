"""Finds the Rust tests of a step, and lints the table against the tests that exist.

A term is the path of a module or a test, in which `*` stands for any text:

    conformance::boots    the integration tests in that module, in any package
    etcd-raft/*           the integration tests of one package
    unit/holder::net      the unit tests in that module

As a program, it runs the lint on the output of `cargo nextest list --message-format json`.
"""

import json
import re
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from suites import QUICK, TABLE
from table import Script, Table, Tests

UNIT = "unit"
LIBRARY_BINARIES = ("fleetbox", "fleetbox::it")


@dataclass(frozen=True, order=True)
class RustTest:
    binary: str
    name: str
    # The package of an integration test, or UNIT.
    scope: str
    is_ignored: bool


class Term:
    def __init__(self, text: str) -> None:
        self.scope, _, path = text.rpartition("/")
        self.pattern = re.compile("^" + path.replace("*", ".*") + "(::|$)")

    def matches(self, test: RustTest) -> bool:
        is_in_scope = test.scope == self.scope if self.scope else test.scope != UNIT
        return is_in_scope and self.pattern.match(test.name) is not None

    def filterset(self) -> str:
        by_name = f"test(/{self.pattern.pattern}/)"
        if self.scope == UNIT:
            return f"({by_name} - kind(test))"
        # nextest refuses the name of a package that has not been built, so this matches the binary instead.
        by_package = f" & binary_id(/^{self.scope}::/)" if self.scope else ""
        return f"({by_name} & kind(test){by_package})"


def read_tests(listing: Path) -> list[RustTest]:
    tests = []
    for binary, suite in json.loads(listing.read_text())["rust-suites"].items():
        scope = suite["package-name"] if suite["kind"] == "test" else UNIT
        tests += [RustTest(binary, name, scope, case["ignored"]) for name, case in suite["testcases"].items()]
    return tests


def matching(terms: Sequence[str], tests: Sequence[RustTest]) -> set[RustTest]:
    return {test for term in map(Term, terms) for test in tests if term.matches(test)}


def selected(step: Tests, table: Table, tests: Sequence[RustTest]) -> list[RustTest]:
    found = matching(step.terms, tests) - matching([*step.without, *table.children], tests)
    if step.ignored != "all":
        found = {test for test in found if test.is_ignored == (step.ignored == "only")}
    if step.libtest:
        found = {test for test in found if test.binary in LIBRARY_BINARIES}
    return sorted(found)


def filterset(step: Tests, table: Table) -> str:
    def union(terms: Sequence[str]) -> str:
        return " | ".join(Term(term).filterset() for term in terms) or "none()"

    return f"({union(step.terms)}) - ({union([*step.without, *table.children])})"


def lint(table: Table, tests: Sequence[RustTest]) -> Iterator[str]:
    def unmatched(place: str, terms: Sequence[str], among: Sequence[RustTest]) -> Iterator[str]:
        for term in terms:
            if not matching([term], tests):
                yield f'{place}: "{term}" matches no test'
            elif not matching([term], among):
                yield f'{place}: "{term}" selects nothing, because of `ignored`, `without` or `libtest`'

    yield from unmatched("the child tests", table.children, [test for test in tests if test.is_ignored])
    covered = matching(table.children, tests)
    for suite in table.suites:
        for step in suite.steps:
            place = f"step {step.name} of suite {suite.name}"
            if isinstance(step, Script):
                yield from unmatched(place, step.covers, tests)
                covered |= matching(step.covers, tests)
                continue
            own = selected(step, table, tests)
            yield from unmatched(place, step.terms, own)
            yield from unmatched(place, step.without, tests)
            # The quick suite selects nearly everything, but has no guests.
            if suite.name != QUICK and not step.is_kvm_repeat:
                covered.update(own)
    for test in sorted(set(tests) - covered):
        yield f"no suite runs the {'ignored ' if test.is_ignored else ''}test {test.name} of {test.binary}"


if __name__ == "__main__":
    if problems := [f"error: {problem}" for problem in lint(TABLE, read_tests(Path(sys.argv[1])))]:
        sys.exit("\n".join([*problems, "hint: the suites are defined in scripts/check/suites.py"]))
