"""Tests of ./check itself: its verdict, its cleanup, and its wait for apt."""

import fcntl
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def start(script, *arguments):
    command = ["bash", "-euo", "pipefail", "-c", script, *map(str, arguments)]
    return subprocess.Popen(command, cwd=ROOT, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)


def test_the_summary_names_a_failed_scenario_and_one_that_no_guest_ran(tmp_path):
    def scenario(name, is_skipped=False):
        skip = f"conformance::{name} skipped: no guest\n" if is_skipped else ""
        return f"scenario conformance::{name} started\n{skip}scenario conformance::{name} ended after 1.0 s\n"

    case = '<testcase name="on_one_fork" time="7">{}<system-err>{}</system-err></testcase>'
    (tmp_path / "fake.xml").write_text(case.format("", scenario("a", True) + scenario("b") + scenario("c", True)))
    (tmp_path / "real.xml").write_text(case.format("<failure/>", scenario("a") + "scenario conformance::b started"))
    count = start('python3 scripts/check/count.py "$0" 0 "$0/kept"', tmp_path)
    assert count.communicate()[0].splitlines()[-3:] == [
        "not covered by this run: no guest (conformance::c)",
        "FAILED: conformance::b (real)",
        "2 passed, 1 failed, 2 skipped",
    ]
    assert count.returncode == 1 and len(list(tmp_path.glob("kept/*/*.xml"))) == 2


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets a process adopt orphans")
def test_an_interrupt_also_ends_a_daemon(tmp_path):
    script = """. scripts/check/main.sh
        adopt_orphans bash -c "$BASH_EXECUTION_STRING" "$0"
        results=$(mktemp -d) reports=$0
        trap finish EXIT
        trap 'exit 130' TERM
        daemon() { setsid -w sh -c 'sleep 600 >/dev/null 2>&1 & echo $!' >"$results/pid"; cat "$results/pid"; sleep 600; }
        attempt daemon"""
    check = start(script, tmp_path)
    daemon = int(check.stdout.readline())
    check.terminate()
    check.communicate(timeout=120)
    assert check.returncode == 1
    with pytest.raises(ProcessLookupError):
        os.kill(daemon, signal.SIGKILL)


@pytest.mark.skipif(not shutil.which("apt-get"), reason="this host has no apt")
@pytest.mark.parametrize("command, lock", [("update", "lists/lock"), ("install", "lock-frontend")])
def test_apt_waits_for_a_lock_but_not_after_another_error(tmp_path, command, lock):
    # This apt has no sources and no packages, and shares no file with the host's.
    settings = {"Dir::Etc": tmp_path, "Dir::State": tmp_path, "Dir::Cache": tmp_path, "Dir::State::status": tmp_path / "status"}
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
