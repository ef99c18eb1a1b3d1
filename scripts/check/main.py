"""Prepares this host, builds fleetbox and runs suites of tests. The reports stay in target/check.

Without options it runs the suite `main`: the unit tests, the tests on the fake backend, and the main scenarios on real
guests. A failed step does not stop the others.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import listing
from jobs import shell
from orphans import INTERRUPTS, continue_under_guard
from runner import Run, succeeds
from suites import MAIN, QUICK, TABLE
from table import Suite, Table

EXIT_CODES = "exit codes: 0 if nothing failed, 1 after a failure, 2 for a usage error, 3 if nothing could run, 130 if interrupted"


def parse_options(table: Table) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="./check", description=__doc__, epilog=EXIT_CODES, allow_abbrev=False)
    add = parser.add_argument
    add("--yes", action="store_true", help="install packages without asking, as with CI=true")
    add("--quick", action="store_true", help="run the code's lints and the tests that need no real guest")
    add("--lints", action="store_true", help="run the lints, the book, the API docs and the release check")
    add("--part", action="append", default=[], metavar="NAME", help="run a suite, or all suites of a part; repeatable")
    add("--ci", action="store_true", help="run the suites of CI")
    add("--full", action="store_true", help="run all suites, which takes hours")
    add("--resume", action="store_true", help="skip the suites whose latest run has passed, on any commit")
    add(
        "--only",
        action="append",
        default=[],
        metavar="TEXT",
        help="run only this step, or the Rust tests with TEXT in their names",
    )
    add("--prefetch", action="store_true", help="also get the tools and images for a later --part journeys")
    add("--list", action="store_true", help="print all suites, or the steps of the chosen ones")
    add("--json", action="store_true", help="print the list as JSON")
    options = parser.parse_args()

    for name in options.part:
        if not table.find(name):
            parser.error(f'there is no suite or part "{name}"\nhint: ./check --list shows them')
    if options.quick and (options.lints or options.part or options.ci or options.full):
        parser.error("--quick cannot be combined with other suites")
    if options.resume and options.only:
        parser.error("--resume cannot be combined with --only")
    if options.json and not options.list:
        parser.error("--json requires --list")
    if not (options.quick or options.list) and succeeds("is_mac"):
        parser.error("on a Mac only --quick runs; 'fleetbox doctor --boot' tests real VMs there")
    return options


def chosen_suites(options: argparse.Namespace, table: Table) -> list[Suite]:
    names = [*options.part, *([QUICK] if options.quick else []), *(["lints"] if options.lints else [])]
    chosen = [suite for name in names for suite in table.find(name)]
    if options.ci:
        chosen += [suite for suite in table.suites if suite.in_ci]
    if options.full:
        # The other suites contain everything that the quick one runs.
        chosen += [suite for suite in table.suites if suite.name != QUICK]
    return [suite for suite in table.suites if suite in chosen]


def interrupt(*_: object) -> None:
    # Ctrl-C arrives twice: from the terminal, and through the guard.
    for number in INTERRUPTS:
        signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


def run_suites(suites: list[Suite], options: argparse.Namespace, table: Table) -> int:
    found = subprocess.run(shell("require_cargo; target_dir"), stdout=subprocess.PIPE, text=True, check=False)
    if found.returncode != 0:
        return found.returncode
    target = Path(found.stdout.strip())
    reports = target / "check" / f"{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}"
    reports.mkdir(parents=True)
    os.environ["CHECK_TARGET"] = str(target)
    os.environ["CHECK_REPORTS"] = str(reports)
    os.environ["CHECK_YES"] = "1" if options.yes else ""
    os.environ["CHECK_SUITES"] = " ".join(suite.name for suite in suites)

    scratch = Path(tempfile.mkdtemp(prefix="check-"))
    continue_under_guard(scratch)
    run = Run(table, suites, reports, scratch, only=options.only, resumes=options.resume)
    if options.prefetch:
        run.prefetched = table.find("journeys")[0].all_prerequisites()
    try:
        for number in INTERRUPTS:
            signal.signal(number, interrupt)
        run.execute()
    except KeyboardInterrupt:
        return run.report(is_interrupted=True)
    return run.report(is_interrupted=False)


def main(table: Table) -> int:
    options = parse_options(table)
    suites = chosen_suites(options, table)
    if not options.list:
        return run_suites(suites or table.find(MAIN), options, table)
    if options.json:
        listing.print_json(suites or table.suites, table)
    elif suites:
        listing.print_steps(suites, table)
    else:
        listing.print_overview(table)
    return 0


if __name__ == "__main__":
    sys.exit(main(TABLE))
