"""The types of the table in suites.py. Every command in it is a line of bash that can use the functions of steps.sh."""

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Literal

BUILD = "build"


@dataclass
class Need:
    """Something that ./check cannot provide. Without it, a step is not possible on this host."""

    description: str
    probe: str


@dataclass
class Prerequisite:
    """An image or a tool that ./check provides. The command does nothing if its result already exists."""

    command: str = ""
    _: KW_ONLY
    uses: Sequence[str] = ()
    # Debian packages, as FILE:PACKAGE. A package is only installed if its file is missing.
    packages: str = ""


@dataclass
class Step:
    name: str
    _: KW_ONLY
    # The names of needs and prerequisites, in addition to the suite's.
    needs: Sequence[str] = ()
    uses: Sequence[str] = ()
    uses_build: bool = True
    # It leaves its core idle for most of its time, so it does not count among the steps that run at once.
    mostly_waits: bool = False
    # It has no deadlines, so beside other suites it only gets the processor time that they leave unused.
    uses_spare_time: bool = False
    # The names of earlier steps of its suite that must pass before it starts, if they run at all.
    after: Sequence[str] = ()


@dataclass
class Tests(Step):
    """Runs the Rust tests that match a term in `terms` and none in `without`. selection.py defines the terms."""

    terms: Sequence[str]
    _: KW_ONLY
    without: Sequence[str] = ()
    # As for nextest's --run-ignored.
    ignored: Literal["default", "all", "only"] = "default"
    # Variables and wrappers to put in front of nextest.
    prefix: str = ""
    # For places where nextest cannot run: a command that passes its arguments to the library's unit or integration tests.
    libtest: str = ""
    # Tests without real guests spend much of their time waiting, so more of them run at once.
    is_light: bool = False
    # Repeats tests on QEMU if the host has KVM, where fleetbox has chosen cloud-hypervisor for them.
    is_kvm_repeat: bool = False


@dataclass
class Script(Step):
    """Runs a command. It can report tests in libtest's format on its output, or as JUnit in the file `$junit`."""

    command: str
    _: KW_ONLY
    # The terms of the Rust tests that the command runs itself.
    covers: Sequence[str] = ()


@dataclass
class Suite:
    name: str
    about: str
    _: KW_ONLY
    part: str
    # An estimate for two cores without KVM.
    minutes: int
    steps: Sequence[Tests | Script]
    needs: Sequence[str] = ()
    uses: Sequence[str] = ()
    # CI's suites run together, two steps at a time. Any other suite has the host to itself.
    in_ci: bool = False

    def needs_of(self, step: Step) -> list[str]:
        return [*self.needs, *step.needs]

    def prerequisites_of(self, step: Step) -> list[str]:
        return [*([BUILD] if step.uses_build else []), *self.uses, *step.uses]

    def all_prerequisites(self) -> list[str]:
        return [name for step in self.steps for name in self.prerequisites_of(step)]


@dataclass
class Table:
    suites: Sequence[Suite]
    needs: Mapping[str, Need] = field(default_factory=dict)
    images: Mapping[str, Prerequisite] = field(default_factory=dict)
    tools: Mapping[str, Prerequisite] = field(default_factory=dict)
    aliases: Mapping[str, str] = field(default_factory=dict)
    # The ignored tests that other tests start as child processes. No step ever selects one.
    children: Sequence[str] = ()
    # Runs first, on the terminal, and gets the packages as its argument.
    prepare: str = "true"

    def find(self, name: str) -> list[Suite]:
        """The suites of a part, or the one with this name."""
        name = self.aliases.get(name, name)
        return [suite for suite in self.suites if name in (suite.name, suite.part)]

    def prerequisites(self, names: Sequence[str]) -> dict[str, Prerequisite]:
        """These prerequisites and all that they use, each after what it uses."""
        found: dict[str, Prerequisite] = {}
        for name in names:
            prerequisite = self.images.get(name) or self.tools[name]
            found |= self.prerequisites(prerequisite.uses)
            found[name] = prerequisite
        return found
