"""Prints the table of suites, for `./check --list`."""

import json
import textwrap
from collections.abc import Sequence
from dataclasses import asdict

from table import Script, Suite, Table, Tests

WIDTH = 120


def print_columns(rows: Sequence[Sequence[str]]) -> None:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        print("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())


def images_of(suite: Suite, table: Table) -> list[str]:
    return [name for name in table.prerequisites(suite.all_prerequisites()) if name in table.images]


def needs_of(suite: Suite) -> list[str]:
    return sorted({name for step in suite.steps for name in suite.needs_of(step)})


def describe(step: Tests | Script) -> str:
    if isinstance(step, Script):
        return f"$ {step.command}"
    ignored = {"default": "", "all": ", including ignored tests", "only": ", only ignored tests"}[step.ignored]
    without = f", without {' '.join(step.without)}" if step.without else ""
    setting = f"{step.prefix} {step.libtest}".strip()
    return " ".join(step.terms) + without + ignored + (f" ({setting})" if setting else "")


def print_overview(table: Table) -> None:
    rows = [["suite", "part", "CI", "minutes", "tests", "needs", "images"]]
    for suite in table.suites:
        row = [suite.name, suite.part, "yes" if suite.in_ci else "", str(suite.minutes), suite.about]
        rows.append([*row, " ".join(needs_of(suite)), " ".join(images_of(suite, table))])
    print_columns(rows)
    print("\nThe times are estimates for two cores without KVM. Add --part NAME or --full to see each step.")


def print_steps(suites: Sequence[Suite], table: Table) -> None:
    for suite in suites:
        print(f"{suite.name}: {suite.about}, in about {suite.minutes} min")
        lines = [f"needs {table.needs[name].description}" for name in needs_of(suite)]
        lines += [f"uses {' '.join(table.prerequisites(suite.all_prerequisites()))}"]
        lines += [f"{step.name}: {describe(step)}" for step in suite.steps]
        for line in lines:
            print(textwrap.fill(line, WIDTH, initial_indent="  ", subsequent_indent="      ", break_on_hyphens=False))


def print_json(suites: Sequence[Suite], table: Table) -> None:
    rows = [asdict(suite) | {"needs": needs_of(suite), "images": images_of(suite, table)} for suite in suites]
    print(json.dumps(rows, indent=2))
