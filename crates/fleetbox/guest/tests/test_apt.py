"""apt.sh with the host's own apt, confined to a temporary directory."""

import functools
import http.server
import os
import subprocess
import threading
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(not os.path.exists("/usr/bin/apt-get"), reason="needs apt")
WORKING = "deb [trusted=yes] URL/working ./"
GONE = "deb URL/debian old-backports main"
UNSIGNED = "deb URL/unsigned ./"


@pytest.fixture
def update(tmp_path):
    for name in ("working", "unsigned", "etc/apt", "var/lib/apt/lists/partial", "var/cache/apt"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "working/Packages").write_text("Package: a\nVersion: 1\nArchitecture: all\n")
    (tmp_path / "unsigned/Release").write_text("Suite: a\n")
    (tmp_path / "apt.conf").write_text(f'Dir "{tmp_path}";')
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path)
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler)
    threading.Thread(target=server.serve_forever).start()
    script = (Path(__file__).parents[1] / "packages/apt.sh").read_text()

    def run(sources, *options):
        url = f"http://127.0.0.1:{server.server_port}"
        (tmp_path / "etc/apt/sources.list").write_text("\n".join(sources).replace("URL", url))
        variables = {"APT_CONFIG": tmp_path / "apt.conf", "PATH": os.defpath}
        return subprocess.run(
            ["sh", "-c", script, "apt-get", "update", *options], env=variables, capture_output=True, check=False
        )

    yield run
    server.shutdown()


def test_a_source_that_is_gone_is_named_and_skipped(update):
    done = update([WORKING, GONE])
    assert done.returncode == 0, done.stderr
    assert b"old-backports" in done.stderr.split(b"fleetbox: skipping")[1]


@pytest.mark.parametrize(
    ("sources", "options"), [([GONE], []), ([WORKING, GONE, UNSIGNED], []), ([WORKING, GONE], ["--error-on=any"])]
)
def test_other_failures_remain(update, sources, options):
    assert update(sources, *options).returncode == 100
