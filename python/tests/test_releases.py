"""Checks today's package against the samples in `releases/`."""

import json
from pathlib import Path

import pytest
from signatures import public_api

SAMPLES = sorted(Path(__file__).parents[2].glob("releases/*/python"))
assert SAMPLES

pytestmark = pytest.mark.parametrize("sample", SAMPLES, ids=lambda sample: sample.parent.name)


def test_released_calls_still_fit(sample):
    today = public_api()
    for name, released in json.loads((sample / "api.json").read_text()).items():
        positional = [parameter for parameter in released if "POSITIONAL" in parameter]
        assert today[name][: len(positional)] == positional, name
        assert set(released) <= set(today[name]), name
        for added in set(today[name]) - set(released):
            assert "=" in added or "*" in added, f"{name} has a new required parameter"


def test_the_released_suite_passes(sample, pytester, monkeypatch, tmp_path):
    monkeypatch.setenv("FLEETBOX_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("FLEETBOX_BACKEND", "fake")
    source = (sample / "marker_test.py").read_text()
    pytester.makepyfile(marker_test=source)
    result = pytester.runpytest_subprocess("-p", "fleetbox.plugin", "--strict-markers", timeout=600)
    result.assert_outcomes(passed=source.count("\ndef test_"))
