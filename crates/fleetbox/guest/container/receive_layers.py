"""Unpacks an image's layers as directories for overlayfs. The arguments are their parent directory and their number.

It reads a token from standard input and prints a port. Each layer then arrives as a tar stream on a connection of its
own, after the token. Decrypting SSH would take an emulated guest longer than the unpacking.
"""

import collections
import os
import socket
import stat
import subprocess
import sys

TAR = ["tar", "-xp", "--blocking-factor=512", "--numeric-owner", "--warning=none"]
ATTRIBUTES = ["--xattrs", "--xattrs-include=security.capability", "--xattrs-include=user.*"]
WHITEOUT = ".wh."
OPAQUE = ".wh..wh..opq"


def accept(listener: socket.socket, token: bytes) -> socket.socket:
    while True:
        connection = listener.accept()[0]
        if connection.recv(len(token), socket.MSG_WAITALL) == token:
            return connection
        connection.close()


def unpack(connection: socket.socket, layer: str) -> None:
    """tar may complain about every file, and nobody reads this program's output until it has ended."""
    with subprocess.Popen([*TAR, *ATTRIBUTES, "-C", layer], stdin=connection.fileno(), stderr=subprocess.PIPE) as tar:
        last_lines = collections.deque(tar.stderr or [], maxlen=10)
    if tar.returncode != 0:
        sys.exit(b"".join(last_lines)[-2000:].decode(errors="replace"))


def convert_whiteouts(layer: str) -> None:
    """An OCI layer marks deletions with file names, but overlayfs wants devices and attributes."""
    found = subprocess.check_output(["find", layer, "-name", WHITEOUT + "*", "-type", "f", "-print0"])
    for path in map(os.fsdecode, found.split(b"\0")[:-1]):
        directory, name = os.path.split(path)
        deleted = os.path.join(directory, name[len(WHITEOUT) :])
        os.unlink(path)
        if name == OPAQUE:
            os.setxattr(directory, "trusted.overlay.opaque", b"y")
        elif not os.path.lexists(deleted):
            os.mknod(deleted, stat.S_IFCHR)
        elif stat.S_ISDIR(os.lstat(deleted).st_mode):
            # The same layer has created the directory again.
            os.setxattr(deleted, "trusted.overlay.opaque", b"y")


def main() -> None:
    parent, count = sys.argv[1:]
    token = sys.stdin.buffer.readline().strip()
    os.umask(0o022)
    listener = socket.socket()
    listener.bind(("", 0))
    listener.listen()
    print(listener.getsockname()[1], flush=True)
    for number in range(int(count)):
        layer = os.path.join(parent, str(number))
        os.makedirs(layer)
        with accept(listener, token) as connection:
            if connection.recv(1, socket.MSG_PEEK):
                unpack(connection, layer)
            # tar does not read the padding after the archive's end.
            while connection.recv(1 << 16):
                pass
        convert_whiteouts(layer)


if __name__ == "__main__":
    main()
