"""Collects a workload's marks: the lines that it prints, and its calls of `mark`."""

import collections
import os
import tty
from typing import Callable

from . import channel
from .system import RUN_DIR, run

REPLIES = RUN_DIR + "/replies"
# Enterprise Linux leaves /usr/local/bin out of sudo's path.
COMMANDS = ("/usr/local/bin/mark", "/usr/bin/mark")
LINE_BYTES_MAX = 2000
TAIL_LINES = 20
# More than a pipe or a terminal holds.
DRAIN_BYTES = 128 << 10


class Stream:
    """Splits what arrives on a descriptor into lines."""

    def __init__(self, fd: int, separator: bytes, on_lines: "Callable[[list[str]], None]") -> None:
        self.fd = fd
        self.separator = separator
        self.on_lines = on_lines
        self.unfinished = b""
        os.set_blocking(fd, False)
        channel.readers[fd] = self.drain

    def close(self) -> None:
        del channel.readers[self.fd]
        os.close(self.fd)
        self.fd = -1

    def drain(self, is_last: bool = False) -> None:
        data = self.unfinished
        while self.fd >= 0 and len(data) < DRAIN_BYTES:
            try:
                piece = os.read(self.fd, 16 << 10)
            except BlockingIOError:
                break
            except OSError:
                # A terminal reports its end as EIO.
                piece = b""
            data += piece
            if not piece:
                self.close()
        lines = data.split(self.separator)
        self.unfinished = b"" if is_last else lines.pop()[:LINE_BYTES_MAX]
        self.on_lines([line[:LINE_BYTES_MAX].decode(errors="replace") for line in lines if line])


class CommandOutput:
    """The output of one workload command.

    Standard output is a terminal, because programs hold back what they print to a pipe until they exit. Settings such as
    PYTHONUNBUFFERED would also change how a program writes to a redirected file, which is what is being tested.
    """

    def __init__(self, number: int, on_marks: "Callable[[list[str]], None]") -> None:
        self.on_marks = on_marks
        self.tail: "collections.deque[str]" = collections.deque(maxlen=TAIL_LINES)
        master, terminal = os.openpty()
        tty.setraw(terminal)
        os.fchmod(terminal, 0o666)
        self.stdout_path = os.ttyname(terminal)
        self.stderr_path = make_fifo(f"errors-{number}")
        errors = os.open(self.stderr_path, os.O_RDONLY | os.O_NONBLOCK)
        # These keep both streams from ending before the command has opened them.
        self.writers = [terminal, os.open(self.stderr_path, os.O_WRONLY)]
        self.stdout = Stream(master, b"\n", self.take_printed)
        self.stderr = Stream(errors, b"\n", self.tail.extend)

    def take_printed(self, lines: "list[str]") -> None:
        self.tail.extend(line for line in lines if not line.startswith("mark "))
        marks = [line[len("mark ") :].rstrip("\r") for line in lines if line.startswith("mark ")]
        if marks:
            self.on_marks(marks)

    def finish(self) -> str:
        """Returns the end of the output. Background processes can go on printing."""
        for fd in self.writers:
            os.close(fd)
        self.stdout.drain(is_last=True)
        self.stderr.drain(is_last=True)
        return "\n".join(self.tail)


class MarkCollector:
    """`on_marks` gets the marks, and whether their callers wait for `acknowledge`."""

    def __init__(self, on_marks: "Callable[[list[str], bool], None]") -> None:
        self.on_marks = on_marks
        self.outputs: "list[CommandOutput]" = []
        self.waiting: "collections.deque[list[str]]" = collections.deque()
        if os.path.exists(REPLIES):
            run("rm", "-rf", REPLIES)
        os.mkdir(REPLIES)
        # Not sticky: that would keep other users' shells from opening the FIFOs (fs.protected_fifos).
        os.chmod(REPLIES, 0o777)
        self.calls = Stream(os.open(make_fifo("requests"), os.O_RDWR), b"\0", self.take_calls)
        self.installed = [path for path in COMMANDS if install_command(path)]

    def open_output(self) -> "dict[str, object]":
        number = len(self.outputs)
        output = CommandOutput(number, lambda marks: self.on_marks(marks, False))
        self.outputs.append(output)
        return {"number": number, "stdout": output.stdout_path, "stderr": output.stderr_path}

    def take_calls(self, lines: "list[str]") -> None:
        # What was printed before a call comes before its mark.
        for output in self.outputs:
            output.stdout.drain()
        if lines:
            calls = [line.partition(" ") for line in lines]
            self.waiting.append([caller for caller, _, _ in calls if caller.isdigit()])
            self.on_marks([text for _, _, text in calls], True)

    def acknowledge(self) -> None:
        for caller in self.waiting.popleft():
            try:
                with open(os.open(f"{REPLIES}/{caller}", os.O_WRONLY | os.O_NONBLOCK | os.O_NOFOLLOW), "wb") as reply:
                    reply.write(b"\n")
            except OSError:
                # The caller was killed.
                continue

    def stop_listening(self) -> None:
        """Sends the last marks. A workload that hangs is still running, and its later marks must not reach the host."""
        self.take_calls([])
        self.on_marks = lambda marks, is_awaited: None

    def close(self) -> None:
        self.take_calls([])
        run("rm", "-rf", REPLIES, *self.installed, check=False)


def make_fifo(name: str) -> str:
    path = f"{REPLIES}/{name}"
    os.mkfifo(path)
    os.chmod(path, 0o666)
    return path


def install_command(path: str) -> bool:
    """Leaves another program of that name, or a read-only /usr, as it is. The shell function still works then."""
    function = globals()["__loader__"].get_data(os.path.join(os.path.dirname(__file__), "mark.sh")).decode()
    try:
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o755), "w") as file:
            file.write(f'#!/bin/sh\n{function}mark "$@"\n')
    except OSError:
        return False
    return True
