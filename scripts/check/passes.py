"""Remembers which suites have passed and on which commit, for `./check --resume`."""

import json
import subprocess
from dataclasses import asdict, dataclass
from pathlib import Path


@dataclass
class Pass:
    commit: str
    seconds: float


def current_commit() -> str:
    def git(*arguments: str) -> str:
        return subprocess.check_output(["git", *arguments], text=True, stderr=subprocess.DEVNULL).strip()

    try:
        commit = git("rev-parse", "--short", "HEAD")
        return f"{commit} with changes" if git("--no-optional-locks", "status", "--porcelain") else commit
    except (OSError, subprocess.CalledProcessError):
        return "an unknown commit"


class Passes:
    """A directory with a file for each suite whose latest run has passed."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory

    def get(self, suite: str) -> Pass | None:
        try:
            return Pass(**json.loads((self.directory / suite).read_text()))
        except (FileNotFoundError, ValueError, TypeError):
            # A damaged file only means that the suite runs again.
            return None

    def record(self, suite: str, passed: Pass) -> None:
        (self.directory / suite).write_text(json.dumps(asdict(passed)))

    def forget(self, suite: str) -> None:
        (self.directory / suite).unlink(missing_ok=True)
