"""Keeps the variables that a test changes for its own code away from fleetbox.

A fixture may well set `FLEETBOX_IMAGE`, `KUBECONFIG` or a Compose file's variable for fleetbox, so those get through.
"""

import re

from fleetbox._stdlib import json, os

# These say where this host keeps things, and how it reaches others.
OF_THE_HOST = re.compile(
    r"CI|HOME|LOGNAME|PATH|SSH_AUTH_SOCK|TMPDIR|USER|(DYLD|LD|SSL_CERT|SUDO|XDG)_.*|(?i:(all|http|https|no)_proxy)"
)
# If this is gone, a test has cleared the environment.
MARKER = "PYTEST_FLEETBOX_SESSION"


class SessionEnvironment:
    def __init__(self) -> None:
        os.environ[MARKER] = "1"
        self.original = dict(os.environ)

    def for_fleetbox(self) -> dict[str, str]:
        """Includes what differs for the test, since its setup has to see that."""
        current = dict(os.environ)
        variables = {name: value for name, value in current.items() if not OF_THE_HOST.fullmatch(name)}
        for name, value in self.original.items():
            if OF_THE_HOST.fullmatch(name) or MARKER not in current:
                variables.setdefault(name, value)
        if current.get("PATH") and current["PATH"] != variables.get("PATH"):
            # A fixture can add a tool, but its stubs do not replace the real ssh or docker.
            variables["PATH"] = variables.get("PATH", os.defpath) + ":" + current["PATH"]
        names = [name for name in {*current, *variables} if name != "PWD" and not name.startswith("FLEETBOX_")]
        patched = {name: current.get(name) for name in names if current.get(name) != variables.get(name)}
        return {**variables, "PYTEST_FLEETBOX_PATCHED": json.dumps(patched)}
