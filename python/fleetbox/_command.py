"""Calls the `fleetbox` command."""

import functools
import json
import shutil
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from importlib import metadata
from pathlib import Path


class FleetboxError(Exception):
    """fleetbox could not do what was asked. `kind` is a stable word, such as `timed_out`."""

    def __init__(self, message: str, kind: str = "failed", hint: str | None = None) -> None:
        super().__init__(f"{message}\nhint: {hint}" if hint else message)
        self.message = message
        self.kind = kind
        self.hint = hint


@functools.cache
def find_binary() -> Path:
    """Returns the command that was installed with this package, or else the one on PATH."""
    for distribution in metadata.distributions(name="fleetbox"):
        for file in distribution.files or []:
            path = Path(str(file.locate()))
            if file.name == "fleetbox" and path.is_file():
                return path.resolve()
    if found := shutil.which("fleetbox"):
        return Path(found).absolute()
    raise FleetboxError("cannot find the fleetbox command", "not_found", "reinstall the fleetbox package")


def to_flags(options: Mapping[str, object]) -> list[str]:
    """Converts keyword arguments: `True` is a plain flag, a list repeats its flag, and a dictionary gives KEY=VALUE pairs."""
    flags = []
    for name, value in options.items():
        flag = "--" + name.replace("_", "-")
        if isinstance(value, Mapping):
            value = [f"{key}={item}" for key, item in value.items()]
        for item in value if isinstance(value, list | tuple) else [value]:
            if item is True:
                flags.append(flag)
            elif item is not False and item is not None:
                flags.append(f"{flag}={item}")
    return flags


def read_error(error_file: Path) -> FleetboxError | None:
    """Returns the first error that `--error-file` has recorded."""
    lines = error_file.read_bytes().splitlines() if error_file.exists() else []
    if not lines:
        return None
    error = json.loads(lines[0])
    message = ": ".join([error["message"], *error["causes"]])
    if error["detail"]:
        message += "\n" + error["detail"]
    return FleetboxError(message, error["kind"], error["hint"])


class Caller:
    """Makes calls in the environment that `fleetbox test` provides."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.environment: dict[str, str] = {}

    def call(
        self, arguments: Sequence[str], stdin: bytes = b"", timeout: float | None = None
    ) -> subprocess.CompletedProcess[bytes]:
        """Raises for fleetbox's own errors, so the exit code of the result is a guest command's."""
        __tracebackhide__ = True
        with tempfile.NamedTemporaryFile(dir=self.directory) as error_file:
            command = [str(find_binary()), f"--error-file={error_file.name}", *arguments]
            try:
                result = subprocess.run(
                    command, env=self.environment, input=stdin, capture_output=True, timeout=timeout, check=False
                )
            except subprocess.TimeoutExpired:
                raise FleetboxError(f"the command did not finish within {timeout} s", "timed_out") from None
            if error := read_error(Path(error_file.name)):
                raise error
        if result.returncode < 0:
            raise FleetboxError(f"fleetbox was killed by signal {-result.returncode}")
        return result

    def output(self, *arguments: str) -> str:
        """Makes a call that must succeed."""
        __tracebackhide__ = True
        result = self.call(arguments)
        if result.returncode != 0:
            output = (result.stdout + result.stderr).decode(errors="replace")
            raise FleetboxError(f"fleetbox {arguments[0]} exited with code {result.returncode}\n{output}")
        return result.stdout.decode(errors="replace")
