"""Tests of ./check itself: its verdicts, its lint, resuming, its cleanup, and its wait for apt."""

import fcntl
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import table
from count import Count, print_details
from jobs import Job, run_jobs
from passes import current_commit
from runner import Run
from rust_tests import RustJob
from selection import RustTest, lint
from snapshots import Snapshot, beyond_limit
from suites import TABLE

ROOT = Path(__file__).parents[2]
# ./check with a small table. Each step notes its name in `ran`, and then runs the file of that name if there is one.
SMALL_CHECK = """
import sys
from main import main
from table import *

def line(name):
    return f'cd "$target"; echo {name} >>ran; [ ! -e {name} ] || . ./{name}'

def suite(name, *steps, **more):
    return Suite(name, "", part="all", minutes=1, steps=[Script(name, line(name), uses_build=False), *steps], **more)

sys.exit(main(Table(
    [
        suite("first", in_ci=True),
        suite("second", Script("after", line("after"), uses_build=False)),
        suite("third", uses=["tool"]),
        suite("exotic", needs=["magic"]),
        suite("partly", Script("rare", "true", needs=["magic"])),
    ],
    needs={"magic": Need("magic", "false")},
    tools={"tool": Prerequisite(line("tool"))},
)))
"""
ALL_STEPS = ["first", "second", "after", "tool", "third", "partly"]


def start(script, *arguments):
    command = ["bash", "-euo", "pipefail", "-c", script, *map(str, arguments)]
    return subprocess.Popen(command, cwd=ROOT, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)


class SmallCheck:
    def __init__(self, target, *options):
        self.ran = target / "ran"
        self.ran.write_text("")
        variables = {**os.environ, "CARGO_TARGET_DIR": str(target), "PYTHONPATH": str(ROOT / "scripts/check")}
        command = [sys.executable, "-Bc", SMALL_CHECK, *options]
        self.process = subprocess.Popen(
            command, cwd=ROOT, env=variables, text=True, stdout=subprocess.PIPE, start_new_session=True
        )

    def ends(self, code, steps):
        """Returns the result of each suite. The output only ends when the guard has ended, too."""
        output = self.process.communicate(timeout=120)[0]
        assert (self.process.returncode, self.ran.read_text().split()) == (code, steps), output
        return dict(re.findall(r"^(\w+) +\d+\.\d +(.*)", output, re.MULTILINE))


on_linux = pytest.mark.skipif(sys.platform != "linux", reason="a Mac only runs the quick suite")


@on_linux
def test_a_run_goes_on_after_a_failure_and_only_resumes_when_asked(tmp_path):
    passed = f"passed on {current_commit()}"
    (tmp_path / "second").write_text("false; true")
    assert SmallCheck(tmp_path, "--full").ends(1, ALL_STEPS) == {
        "first": passed,
        "second": "FAILED: second",
        "third": passed,
        "exotic": "not possible on this host: it needs magic",
        "partly": "not possible on this host: it needs magic; its other steps passed",
    }
    assert len(list(tmp_path.glob("check/*/*.log"))) == len(ALL_STEPS)
    (tmp_path / "second").unlink()
    assert SmallCheck(tmp_path, "--part=second", "--only=after").ends(0, ["after"]) == {"second": "only run in part"}
    resumed = SmallCheck(tmp_path, "--full", "--resume").ends(0, ["second", "after", "partly"])
    assert (resumed["first"], resumed["second"]) == (f"{passed}, in an earlier run", passed)
    SmallCheck(tmp_path, "--full").ends(0, ALL_STEPS)


@on_linux
@pytest.mark.parametrize("waiter", [0, 1])
def test_a_step_that_mostly_waits_runs_beside_the_others(tmp_path, monkeypatch, waiter):
    monkeypatch.chdir(ROOT)
    os.mkfifo(tmp_path / "meeting")
    jobs = [Job(name, f"timeout 20 {name} {tmp_path}/meeting </dev/null", [], tmp_path) for name in ("cat", "tee")]
    jobs[waiter].mostly_waits = True
    assert [job.failure for job in run_jobs(jobs, 1, tmp_path)] == [None, None]


@on_linux
@pytest.mark.parametrize("has_company", [True, False])
def test_a_step_only_gives_way_to_other_suites_and_its_follower_waits_for_it(tmp_path, monkeypatch, has_company):
    monkeypatch.chdir(ROOT)
    monkeypatch.setenv("CHECK_TARGET", str(tmp_path))

    def look(name):
        return f'(ps -o cls=,sid= -p $$; cat /proc/self/autogroup || echo "nice 19") >"$target/{name}"'

    steps = [
        table.Script("spare", look("spare"), uses_build=False, uses_spare_time=True),
        table.Script("follower", look("follower"), uses_build=False, after=["spare"]),
    ]
    suites = [table.Suite("lints", "", part="all", minutes=1, steps=steps)]
    if has_company:
        suites.append(table.Suite("other", "", part="all", minutes=1, steps=[table.Script("step", "true")]))
    run = Run(
        table.Table(suites, tools={"build": table.Prerequisite()}), suites, tmp_path, tmp_path, only=[], resumes=False
    )
    jobs = run.plan(run.suites)
    assert jobs[1].after == [jobs[0]]
    assert not any(job.failure for job in run_jobs(jobs, 1, tmp_path))

    spare, follower = ((tmp_path / name).read_text().split() for name in ("spare", "follower"))
    assert follower[1] == str(os.getsid(0))
    if has_company:
        assert (spare[0], spare[-1]) == ("IDL", "19")
        assert spare[1] != follower[1]
    else:
        assert spare == follower


@on_linux
def test_what_has_not_run_does_not_pass(tmp_path):
    (tmp_path / "tool").write_text("false")
    assert SmallCheck(tmp_path, "--part=third").ends(1, ["tool"]) == {"third": "FAILED: third"}
    SmallCheck(tmp_path, "--part=exotic").ends(3, [])
    SmallCheck(tmp_path, "--part=first", "--only=frist").ends(3, [])
    SmallCheck(tmp_path, "--part=frist").ends(2, [])


@on_linux
@pytest.mark.parametrize(
    "victim, number, code",
    [
        ("group", signal.SIGINT, 130),
        ("check", signal.SIGTERM, 130),
        ("check", signal.SIGKILL, -9),
        ("group", signal.SIGKILL, -9),
        ("guard", signal.SIGKILL, 137),
        ("work", signal.SIGKILL, 137),
    ],
)
def test_an_interrupt_ends_even_a_daemon_and_passes_nothing(tmp_path, victim, number, code):
    suites = ["--part=first", "--part=second", "--part=third"]
    SmallCheck(tmp_path, *suites).ends(0, ALL_STEPS[:5])
    # The last step of its suite, which takes an interrupt for a success.
    (tmp_path / "after").write_text("""trap 'exit 0' INT TERM
        daemon=$(setsid -w sh -c 'sleep 600 >/dev/null 2>&1 & echo $!')
        echo $daemon $PPID $(ps -o ppid= $PPID) $scratch
        sleep 600""")
    check = SmallCheck(tmp_path, *suites)
    daemon, work, guard, scratch = next(line for line in check.process.stdout if " | " in line).split()[2:]
    pids = {"check": check.process.pid, "group": -check.process.pid, "guard": int(guard), "work": int(work)}
    os.kill(pids[victim], number)
    check.ends(code, ALL_STEPS[:3])
    state = subprocess.run(["ps", "-o", "stat=", daemon], capture_output=True, text=True, check=False).stdout
    assert state[:1] in ("", "Z") and not Path(scratch).exists()

    (tmp_path / "after").unlink()
    SmallCheck(tmp_path, *suites, "--resume").ends(0, ALL_STEPS[1:5])


TESTS = [RustTest("a::it", "disks::plain", "a", False), RustTest("a::it", "disks::rare", "a", True)]


@pytest.mark.parametrize(
    "terms, options, problems",
    [
        (["a/disks"], {"ignored": "all"}, []),
        (["disks", "disk"], {"ignored": "all"}, ['"disk" matches no test']),
        (["disks", "unit/disks"], {"ignored": "all"}, ['"unit/disks" matches no test']),
        (["disks"], {"ignored": "all", "without": ["disks::slwo"]}, ['"disks::slwo" matches no test']),
        (
            ["disks::pl*", "disks::rare"],
            {},
            ['"disks::rare" selects nothing', "no suite runs the ignored test disks::rare"],
        ),
        (["disks"], {"ignored": "only"}, ["no suite runs the test disks::plain"]),
    ],
)
def test_the_lint_finds_dead_terms_and_forgotten_tests(terms, options, problems):
    suite = table.Suite("one", "", part="one", minutes=1, steps=[table.Tests("step", terms, **options)])
    found = list(lint(table.Table([suite]), TESTS))
    assert len(found) == len(problems) and all(
        problem in text for problem, text in zip(problems, found, strict=True)
    ), found


def test_a_suite_keeps_two_gigabytes_of_snapshots_and_golden_ones_first():
    def snapshot(name, hour):
        return Snapshot(name, name.startswith("golden"), f"2027-01-01T{hour}:00:00Z", 600 * 10**6)

    added = [snapshot("setup-old", 11), snapshot("golden-a", 10), snapshot("setup-new", 13), snapshot("golden-b", 12)]
    assert beyond_limit(added) == ["setup-old"]
    assert beyond_limit(added[:3]) == []


def test_the_table_has_every_name_that_it_uses_or_has_offered():
    for suite in TABLE.suites:
        assert TABLE.find(suite.name) == [suite]
        assert len({step.name for step in suite.steps}) == len(suite.steps) > 0
        assert all(name in TABLE.needs for step in suite.steps for name in suite.needs_of(step))
        for index, step in enumerate(suite.steps):
            assert set(step.after) <= {earlier.name for earlier in suite.steps[:index]}
    used = TABLE.prerequisites([name for suite in TABLE.suites for name in suite.all_prerequisites()])
    assert set(used) == {*TABLE.images, *TABLE.tools}
    for name in "journeys remote boots images root kubernetes cross kvm history hours slow likenesses crash".split():
        assert TABLE.find(name), name


def test_exit_code_0_is_not_enough_for_rust_tests(tmp_path):
    job = RustJob("job", [], tmp_path, step=table.Tests("step", ["disks"]), table=TABLE, only=[], in_ci=False)
    assert job.missing_evidence() == "it selects no test"
    job.expected = TESTS
    assert job.missing_evidence() == "it reported 0 of its 2 tests"
    passed = "<testcase/>"
    skipped = "<testcase><system-err>disks::rare skipped: no disk</system-err></testcase>"
    verdicts = {
        passed: "it reported 1 of its 2 tests",
        skipped * 2: "all of its tests skipped themselves",
        passed + skipped: None,
    }
    for cases, verdict in verdicts.items():
        job.junit.write_text(f"<testsuites>{cases}</testsuites>")
        assert job.missing_evidence() == verdict


def test_a_kernel_message_is_no_skipped_test(tmp_path):
    report = tmp_path / "step.log"
    report.write_text("backtrace for cpu %d skipped: idling\ntest a ... disks::rare skipped: no disk\n")
    count = Count()
    count.add_libtest(report)
    assert count.skipped == {"no disk": ["disks::rare"]}


def test_the_summary_names_a_failed_scenario_and_one_that_no_guest_ran(tmp_path, capsys):
    def scenario(name, is_skipped=False):
        skip = f"conformance::{name} skipped: no guest\n" if is_skipped else ""
        return f"scenario conformance::{name} started\n{skip}scenario conformance::{name} ended after 1.0 s\n"

    case = '<testcase name="on_one_fork" time="7">{}<system-err>{}</system-err></testcase>'
    (tmp_path / "fake.xml").write_text(case.format("", scenario("a", True) + scenario("b") + scenario("c", True)))
    (tmp_path / "real.xml").write_text(case.format("<failure/>", scenario("a") + "scenario conformance::b started"))
    count = Count()
    for report in tmp_path.iterdir():
        count.add_junit(report)
    print_details(count, [])
    assert capsys.readouterr().out.splitlines()[-2:] == [
        "not covered by this run: no guest (conformance::c)",
        "FAILED: conformance::b (real)",
    ]
    assert (count.passed, len(count.failed), len(count.skipped["no guest"])) == (2, 1, 2)


@pytest.mark.skipif(not shutil.which("apt-get"), reason="this host has no apt")
@pytest.mark.parametrize("command, lock", [("update", "lists/lock"), ("install", "lock-frontend")])
def test_apt_waits_for_a_lock_but_not_after_another_error(tmp_path, command, lock):
    # This apt has no sources and no packages, and shares no file with the host's.
    settings = {
        "Dir::Etc": tmp_path,
        "Dir::State": tmp_path,
        "Dir::Cache": tmp_path,
        "Dir::State::status": tmp_path / "status",
    }
    (tmp_path / "config").write_text("".join(f'{name} "{path}";\n' for name, path in settings.items()))
    (tmp_path / "status").touch()
    (tmp_path / "lists").mkdir()
    script = 'export APT_CONFIG=$0/config; . scripts/prepare.sh; as_root() { "$@"; }; apt_get -qq "$@"'
    with (tmp_path / lock).open("w") as held:
        fcntl.lockf(held, fcntl.LOCK_EX)
        apt = start(script, tmp_path, command)
        assert "waiting for another package manager" in apt.stdout.readline()
    assert apt.wait(timeout=120) == 0
    assert start(script, tmp_path, command, "no-such-package").wait(timeout=120) == 1
