"""Drives one `fleetbox test` process: its setup if that is not cached, and then any number of verdicts."""

import contextlib
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest

from fleetbox._command import Caller, FleetboxError, find_binary, read_error, report_doubt
from fleetbox._setup import SetupFunction
from fleetbox._stdlib import _socket, io, marshal, os, select, subprocess, tempfile
from fleetbox._vm import Cluster

# The text of a setup is part of its cache key, so it must not contain paths into the virtual environment.
BRIDGE = 'exec "$PYTEST_FLEETBOX_PYTHON" -IS "$PYTEST_FLEETBOX_BRIDGE"'
BRIDGE_VARIABLES = {
    "PYTEST_FLEETBOX_PYTHON": sys.executable,
    "PYTEST_FLEETBOX_BRIDGE": str(Path(__file__).with_name("_bridge.py")),
}
# A shared SSH connection can inherit the socket and keep it open, so the process is checked as well.
EXIT_POLL_MS = 500
FAILURE_CHARACTERS_MAX = 16_000
TEMPORARY_DIRECTORY = tempfile.gettempdir()


@dataclass(frozen=True)
class Verdict:
    failure: str
    problems: str = ""
    page: str = ""


class Run:
    cluster: Cluster
    _caller: Caller

    def __init__(
        self, flags: Sequence[str], setup: SetupFunction | None, working_directory: Path, variables: Mapping[str, str]
    ) -> None:
        __tracebackhide__ = True
        if setup:
            flags = [*flags, f"--setup={BRIDGE} setup", *setup.flags()]
            # A function that uses relative paths depends on this. A test may have removed the directory.
            with contextlib.suppress(FileNotFoundError):
                variables = {**variables, "PWD": os.getcwd()}
        self._judged_contacts: int | None = None
        self._error_file = tempfile.TemporaryFile(dir=TEMPORARY_DIRECTORY)
        self._socket, theirs = _socket.socketpair()
        # A default timeout would make them non-blocking.
        self._socket.settimeout(None)
        theirs.settimeout(None)
        command = [
            str(find_binary()),
            f"--error-file=/dev/fd/{self._error_file.fileno()}",
            "test",
            "--in-parts",
            *flags,
        ]
        environment = {**variables, **BRIDGE_VARIABLES, "PYTEST_FLEETBOX_SOCKET": str(theirs.fileno())}
        with contextlib.closing(theirs):
            self._process = subprocess.Popen(
                [*command, "--", "sh", "-c", f"{BRIDGE} body"],
                cwd=working_directory,
                env=environment,
                stdin=subprocess.PIPE,
                pass_fds=[theirs.fileno(), self._error_file.fileno()],
            )
        try:
            while self._next_phase() == "setup" and setup:
                self._run_setup(setup)
        except BaseException:
            self._release()
            raise
        self.cluster = Cluster(self._caller)

    def _run_setup(self, setup: SetupFunction) -> None:
        __tracebackhide__ = True
        try:
            setup.run(self._caller)
        # The other workers that wait for this setup should skip too, rather than report its failure.
        except (KeyboardInterrupt, pytest.skip.Exception):
            raise
        # pytest.fail does not raise an Exception.
        except BaseException as error:
            self._end_phase(f"{type(error).__name__}: {error}")
            self._process.wait()
            raise
        self._end_phase(None)

    @property
    def is_strict(self) -> bool:
        return self._caller.is_strict

    def was_contacted(self) -> bool:
        """Whether anything had used the VMs at the last verdict."""
        return self._judged_contacts != 0

    def may_have_changed(self) -> bool:
        """Whether the test may have reached a guest since the last verdict."""
        try:
            return self._caller.has_open_route or self._caller.ask("CountContacts") != self._judged_contacts
        except FleetboxError:
            return True

    def judge(self, name: str, command_line: str, failure: str | None, duration_s: float) -> Verdict:
        """Checks the health of the VMs, and writes a failure page if anything has failed."""
        failure = failure and failure[:FAILURE_CHARACTERS_MAX]
        part = {"name": name, "command_line": command_line, "failure": failure, "duration_s": duration_s}
        try:
            self._judged_contacts = self._caller.ask("CountContacts")
            verdict = self._caller.ask({"Part": {"Judge": part}})
        # pytest-timeout raises the second one.
        except (FleetboxError, pytest.fail.Exception) as error:
            return Verdict(failure=f"cannot check the health of the VMs: {error}")
        for warning in verdict.pop("warnings", []):
            report_doubt(warning, is_strict=False)
        return Verdict(**verdict)

    def close(self) -> None:
        """Removes the VMs."""
        try:
            self._end_phase(None)
            if self._process.wait() != 0:
                raise self._exit_error()
        finally:
            self._release()

    def _release(self) -> None:
        with contextlib.closing(self._socket), self._error_file, self._process:
            self._process.terminate()

    def _next_phase(self) -> str:
        __tracebackhide__ = True
        poller = select.poll()
        poller.register(self._socket, select.POLLIN)
        while not poller.poll(EXIT_POLL_MS):
            if self._process.poll() is not None:
                raise self._exit_error()
        try:
            with io.open(self._socket.fileno(), "rb", closefd=False) as from_bridge:
                message = marshal.load(from_bridge)
        except (EOFError, OSError):
            raise self._exit_error() from None
        self._caller = Caller(message["environment"])
        return str(message["phase"])

    def _end_phase(self, failure: str | None) -> None:
        # If fleetbox has already ended this phase, the next step reports why.
        with contextlib.suppress(OSError):
            if failure is not None:
                with io.open(f"{self._caller.directory}/failure", "wb") as explanation:
                    explanation.write(failure.encode(errors="replace"))
        with contextlib.suppress(OSError):
            self._socket.sendall(bytes([failure is not None]))

    def _exit_error(self) -> FleetboxError:
        code = self._process.wait()
        return read_error(self._error_file) or FleetboxError(f"fleetbox test exited with code {code}")
