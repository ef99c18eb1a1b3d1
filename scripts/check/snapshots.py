"""Limits the snapshots that a suite leaves in the tests' state directory.

Tests cache setups and golden snapshots and store findings, each of which takes about 400 MB.
"""

import json
import subprocess
from dataclasses import dataclass

from jobs import shell

LEFT_BYTES_MAX = 2 * 10**9
# Other names were chosen by a developer, since `cargo run` uses the same state directory.
GENERATED_PREFIXES = ("setup-", "crash-", "search-", "test-")


@dataclass(frozen=True)
class Snapshot:
    name: str
    is_golden: bool
    last_used_at: str
    disk_bytes: int


def generated_snapshots() -> list[Snapshot]:
    """The list is empty until fleetbox has been built."""
    listed = subprocess.run(shell('"$fleetbox" snapshot ls -o json'), capture_output=True, check=False)
    rows = json.loads(listed.stdout or "[]")
    snapshots = [Snapshot(row["name"], row["kind"] == "golden", row["last_used_at"], row["disk_bytes"]) for row in rows]
    return [it for it in snapshots if it.is_golden or it.name.startswith(GENERATED_PREFIXES)]


def beyond_limit(added: list[Snapshot]) -> list[str]:
    """Chooses which to remove. Golden snapshots are kept first, because other suites use them too."""
    names = []
    total_bytes = 0
    for snapshot in sorted(added, key=lambda it: (it.is_golden, it.last_used_at), reverse=True):
        total_bytes += snapshot.disk_bytes
        if total_bytes > LEFT_BYTES_MAX:
            names.append(snapshot.name)
    return names


def trim_added(before: list[Snapshot]) -> None:
    """Removes snapshots that are not in `before`, until the remaining ones are within the limit."""
    known = {snapshot.name for snapshot in before}
    added = [snapshot for snapshot in generated_snapshots() if snapshot.name not in known]
    if names := beyond_limit(added):
        print(f"removing {len(names)} of {len(added)} new snapshots, to save disk space", flush=True)
        # fleetbox refuses to remove one that is in use, and says so.
        subprocess.run([*shell('"$fleetbox" snapshot rm --force "$@"'), *names], check=False)
