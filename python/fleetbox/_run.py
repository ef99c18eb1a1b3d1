"""Drives one `fleetbox test` process through its phases: the setup if it is not cached, the body, and the teardown."""

import contextlib
import inspect
import marshal
import os
import selectors
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from fleetbox._command import Caller, FleetboxError, find_binary, read_error
from fleetbox._vm import Cluster

# The text of a setup is part of its cache key, so it must not contain paths into the virtual environment.
BRIDGE = 'exec "$PYTEST_FLEETBOX_PYTHON" -IS "$PYTEST_FLEETBOX_BRIDGE"'
# A shared SSH connection can inherit the socket and keep it open, so the process is checked as well.
EXIT_POLL_SECONDS = 0.5


@dataclass(frozen=True)
class Verdict:
    failure: str
    page: str


def setup_flags(function: object) -> list[str]:
    """The flags that make `fleetbox test` call back for this setup, and run it again when its file changes."""
    # Closures and partial functions differ in values that the cache key cannot see.
    if not inspect.isfunction(function) or "<" in function.__qualname__:
        raise FleetboxError("a setup must be a module-level function or a shell command", "usage")
    # Calling one of these would do nothing, and save the VMs unprepared.
    lazy_kinds = [inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction]
    if any(is_kind(function) for is_kind in lazy_kinds):
        raise FleetboxError("a setup cannot be async or a generator", "usage")
    return [
        f"--setup={BRIDGE} setup",
        f"--setup-name={function.__qualname__}",
        f"--setup-input={inspect.getfile(inspect.unwrap(function))}",
    ]


class Run:
    def __init__(self, flags: Sequence[str], working_directory: Path, scratch: Path) -> None:
        self._caller = Caller(scratch)
        self._error_file = scratch / "errors.jsonl"
        self._verdict: Verdict | None = None
        self._socket, theirs = socket.socketpair()
        command = [str(find_binary()), f"--error-file={self._error_file}", "test", *flags]
        command += [f"--teardown={BRIDGE} teardown", "--", "sh", "-c", f"{BRIDGE} body"]
        environment = {
            **os.environ,
            "PYTEST_FLEETBOX_PYTHON": sys.executable,
            "PYTEST_FLEETBOX_BRIDGE": str(Path(__file__).with_name("_bridge.py")),
            "PYTEST_FLEETBOX_SOCKET": str(theirs.fileno()),
        }
        with theirs:
            self._process = subprocess.Popen(
                command, cwd=working_directory, env=environment, stdin=subprocess.DEVNULL, pass_fds=[theirs.fileno()]
            )

    def start(self, setup: Callable[[Cluster], object]) -> Cluster:
        """Returns once the test's own VMs are running."""
        __tracebackhide__ = True
        while (phase := self._next_phase()) == "setup":
            try:
                setup(Cluster(self._caller))
            except KeyboardInterrupt:
                raise
            # pytest.fail does not raise an Exception.
            except BaseException as error:
                self._end_phase(f"{type(error).__name__}: {error}")
                self._process.wait()
                raise
            self._end_phase(None)
        if phase != "body":
            raise FleetboxError(self._caller.environment["FLEETBOX_FAILURE"])
        return Cluster(self._caller)

    def judge(self, failure: str | None) -> Verdict:
        """Ends the body, which runs the health check. The VMs keep running for the teardown of other fixtures."""
        self._end_phase(failure)
        self._next_phase()
        environment = self._caller.environment
        self._verdict = Verdict(environment["FLEETBOX_FAILURE"], environment["FLEETBOX_FAILURE_PAGE"])
        return self._verdict

    def close(self) -> None:
        """Removes the VMs."""
        with self._socket:
            if self._verdict is None:
                self._process.terminate()
                self._process.wait()
                return
            self._end_phase(None)
            if self._process.wait() != 0 and not self._verdict.failure:
                raise self._exit_error()

    def _next_phase(self) -> str:
        __tracebackhide__ = True
        with selectors.DefaultSelector() as selector:
            selector.register(self._socket, selectors.EVENT_READ)
            while not selector.select(EXIT_POLL_SECONDS):
                if self._process.poll() is not None:
                    raise self._exit_error()
        try:
            with self._socket.makefile("rb") as from_bridge:
                message = marshal.load(from_bridge)
        except (EOFError, OSError):
            raise self._exit_error() from None
        self._caller.environment = message["environment"]
        return str(message["phase"])

    def _end_phase(self, failure: str | None) -> None:
        # If fleetbox has already ended this phase, the next step reports why.
        with contextlib.suppress(OSError):
            if failure is not None:
                explanation = Path(self._caller.environment["FLEETBOX_TEST_DIR"]) / "failure"
                explanation.write_text(failure, encoding="utf-8", errors="replace")
        with contextlib.suppress(OSError):
            self._socket.sendall(bytes([failure is not None]))

    def _exit_error(self) -> FleetboxError:
        code = self._process.wait()
        return read_error(self._error_file) or FleetboxError(f"fleetbox test exited with code {code}")
