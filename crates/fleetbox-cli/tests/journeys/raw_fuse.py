#!/usr/bin/python3
"""Runs as root in a guest of `fleetbox runner`. Stops the file relay, and sends its own FUSE requests to the host."""

import os
import signal
import struct
import subprocess
from pathlib import Path

# From linux/fuse.h.
LOOKUP = 1
UNLINK = 10
READ = 15
WRITE = 16
ROOT = 1
FIRST_BYTES = struct.pack("<QQI20x", 0, 0, 4096)

project_path = os.getcwd()
relay = int(subprocess.check_output(["pgrep", "-ox", "fleetbox-files"]))
requests = os.open(f"/proc/{relay}/fd/1", os.O_WRONLY)
replies = os.fdopen(os.open(f"/proc/{relay}/fd/0", os.O_RDONLY), "rb")


def ask(opcode, node, body):
    """Returns the reply, or None if the host refuses."""
    os.write(requests, struct.pack("<IIQQ16x", 40 + len(body), opcode, 1, node) + body)
    length, error = struct.unpack("<Ii8x", replies.read(16))
    reply = replies.read(length - 16)
    return None if error else reply


def look_up(parent, name):
    entry = ask(LOOKUP, parent, name.encode() + b"\0")
    return entry and struct.unpack_from("<Q", entry)[0]


def try_to_escape():
    parent = project = ROOT
    for name in project_path.split("/")[1:]:
        parent = project
        project = look_up(parent, name)
    inside = look_up(project, "inside")
    assert ask(READ, inside, FIRST_BYTES) == b"shared\n"

    assert look_up(parent, "outside") is None
    assert look_up(project, "..") is None
    assert look_up(project, "../outside") is None
    assert ask(READ, look_up(project, "link"), FIRST_BYTES) is None
    assert ask(WRITE, inside, struct.pack("<QQI20x", 0, 0, 1) + b"x") is None
    assert ask(UNLINK, project, b"inside\0") is None

    os.write(requests, b"\xff" * 4)
    assert replies.read() == b""
    print("everything was refused")


os.kill(relay, signal.SIGSTOP)
try:
    # Until it has stopped, the relay could take a reply.
    while "(stopped)" not in Path(f"/proc/{relay}/status").read_text():
        os.sched_yield()
    try_to_escape()
finally:
    os.kill(relay, signal.SIGCONT)
