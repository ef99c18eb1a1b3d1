"""Calls the `fleetbox` command."""

import contextlib
import functools
import shlex
import shutil
import warnings
from collections.abc import Mapping, Sequence
from importlib import metadata
from pathlib import Path
from typing import IO, Any

from fleetbox._stdlib import _socket, json, os, signal, subprocess, tempfile

OUTPUT_CHARACTERS_SHOWN = 4000
# A broken program in the guest can cause these. Every other kind means that the test did not check what it meant to.
GUEST_ERROR_KINDS = {"command_failed", "connection_lost", "copy", "timed_out", "wait_failed"}


class FleetboxError(Exception):
    """fleetbox could not do what was asked. `kind` is a stable word, such as `timed_out`."""

    def __init__(self, message: str, kind: str = "failed", hint: str | None = None) -> None:
        super().__init__(f"{message}\nhint: {hint}" if hint else message)
        self.message = message
        self.kind = kind
        self.hint = hint
        self._is_result = kind in GUEST_ERROR_KINDS


class FleetboxWarning(UserWarning):
    """A test has probably checked nothing. With `--fleetbox-strict`, it fails instead."""


def report_doubt(message: str, *, is_strict: bool) -> None:
    __tracebackhide__ = True
    if is_strict:
        raise FleetboxError(message, "inconclusive")
    try:
        warnings.warn(message, FleetboxWarning, stacklevel=3)
    except FleetboxWarning:
        # Many projects turn all warnings into errors, but only the strict option may fail their tests.
        with warnings.catch_warnings():
            warnings.simplefilter("always")
            warnings.warn(message, FleetboxWarning, stacklevel=3)


def describe_output(stdout: bytes | None, stderr: bytes | None) -> str:
    """The end of both streams, to be appended to an error message."""
    text = ""
    for name, data in {"stdout": stdout, "stderr": stderr}.items():
        if output := (data or b"").decode(errors="replace").rstrip():
            title = f"end of {name}" if len(output) > OUTPUT_CHARACTERS_SHOWN else name
            text += f"\n--- {title} ---\n{output[-OUTPUT_CHARACTERS_SHOWN:]}"
    return text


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


def read_error(error_file: IO[bytes]) -> FleetboxError | None:
    """Returns the first error that `--error-file` has recorded."""
    error_file.seek(0)
    lines = error_file.read().splitlines()
    if not lines:
        return None
    error = json.loads(lines[0])
    message = ": ".join([error["message"], *error["causes"]])
    if error["detail"]:
        message += "\n" + error["detail"]
    return FleetboxError(message, error["kind"], error["hint"])


class Caller:
    """Makes calls in the environment that `fleetbox test` provides. Other calls need a `directory` for their files."""

    def __init__(self, environment: dict[str, str], directory: str | None = None) -> None:
        self.environment = environment
        self.directory = directory or environment["FLEETBOX_TEST_DIR"]
        self.is_strict = is_on(environment.get("FLEETBOX_STRICT"))
        # A forwarded port or a shared SSH connection reaches a guest without any further call.
        self.has_open_route = False
        self.has_relative_paths = False

    def call(
        self,
        arguments: Sequence[str],
        stdin: bytes = b"",
        timeout: float | None = None,
        description: str = "",
        *,
        shows_progress: bool = False,
    ) -> subprocess.CompletedProcess[bytes]:
        """Raises for fleetbox's own errors, so the exit code of the result is a guest command's."""
        __tracebackhide__ = True
        if not os.access(self.directory, os.F_OK):
            raise FleetboxError(
                "the VMs have been removed", "not_found", "use a VM only within the scope of its fixture"
            )
        if signal.getsignal(signal.SIGCHLD) == signal.SIG_IGN:
            self.doubt("SIGCHLD is ignored, so every command seems to succeed")
        self.has_open_route |= "port" in arguments[:1]
        with tempfile.NamedTemporaryFile(dir=self.directory) as error_file:
            command = [str(find_binary()), f"--error-file={error_file.name}", *arguments]
            stderr = None if shows_progress else subprocess.PIPE
            try:
                result = subprocess.run(
                    command,
                    env=self.environment,
                    input=stdin,
                    stdout=subprocess.PIPE,
                    stderr=stderr,
                    timeout=timeout,
                    check=False,
                )
            except subprocess.TimeoutExpired as late:
                message = f"the command did not finish within {timeout} s: {description}"
                raise FleetboxError(message + describe_output(late.stdout, late.stderr), "timed_out") from None
            if error := read_error(error_file):
                if description:
                    evidence = f"\nwhile running {description}{describe_output(result.stdout, result.stderr)}"
                    error.args = (f"{error}{evidence}",)
                raise error
        if result.returncode < 0:
            raise FleetboxError(f"fleetbox was killed by signal {-result.returncode}")
        return result

    def doubt(self, message: str) -> None:
        __tracebackhide__ = True
        report_doubt(message, is_strict=self.is_strict)
        self.ask({"Read": "Strictness"})

    def output(self, *arguments: str) -> str:
        """Makes a call that must succeed."""
        __tracebackhide__ = True
        result = self.call(arguments)
        if result.returncode != 0:
            command = shlex.join(map(str, arguments))
            message = f"fleetbox {arguments[0]} exited with code {result.returncode}: {command}"
            error = FleetboxError(message + describe_output(result.stdout, result.stderr))
            error._is_result = True
            raise error
        # Other commands may pass on a guest's standard error.
        if arguments[0] in ("cp", "health", "wait"):
            for line in result.stderr.decode(errors="replace").splitlines():
                if line.startswith("warning: "):
                    report_doubt(line.removeprefix("warning: "), is_strict=False)
        return result.stdout.decode(errors="replace")

    def ask(self, action: object) -> Any:
        """Sends a `NestedAction` to the `fleetbox test` process, and returns its answer."""
        __tracebackhide__ = True
        request = json.dumps({"action": action}, ensure_ascii=False) + "\n"
        try:
            with contextlib.closing(_socket.socket(_socket.AF_UNIX)) as connection:
                connection.settimeout(None)
                connection.connect(f"{self.directory}/socket")
                connection.sendall(request.encode(errors="replace"))
                reply = json.loads(b"".join(iter(lambda: connection.recv(1 << 16), b"")))
        except (OSError, ValueError) as error:
            raise FleetboxError(f"the fleetbox process that holds the VMs has ended: {error}") from None
        if "Err" in reply:
            raise FleetboxError(reply["Err"]["message"], reply["Err"]["kind"], reply["Err"]["hint"])
        return reply["Ok"]


def is_on(variable: str | None) -> bool:
    return variable not in (None, "", "0", "false")
