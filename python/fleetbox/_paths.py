"""Names host paths independently of the working directory."""

import os
from pathlib import Path

from fleetbox._command import FleetboxError

# This is a stack, because pytester runs one session inside another.
root_directories: list[Path] = []


def project_path(*parts: str | os.PathLike[str]) -> Path:
    """Returns an absolute path that starts at pytest's root directory, as the paths in the marker do."""
    if not root_directories:
        raise FleetboxError("project_path only works while pytest runs with the fleetbox plugin", "usage")
    return root_directories[-1].joinpath(*parts)
