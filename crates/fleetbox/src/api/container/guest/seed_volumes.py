"""Creates volumes with the image's files, owner and mode at their paths, as Docker does.

The arguments are the container's root, then a directory and a path in the container for each volume.
"""

import os
import subprocess
import sys


def resolve(root: str, paths: "list[str]") -> "list[str]":
    """Follows symbolic links as the container would. An absolute link must not lead to the VM's files."""
    real_root = os.open("/", os.O_RDONLY)
    os.chroot(root)
    resolved = [os.path.realpath(path) for path in paths]
    os.fchdir(real_root)
    os.chroot(".")
    return [root + path for path in resolved]


def main() -> None:
    root, *pairs = sys.argv[1:]
    for volume, source in zip(pairs[::2], resolve(root, pairs[1::2])):
        os.makedirs(volume, exist_ok=True)
        if os.path.isdir(source):
            subprocess.run(["cp", "-a", source + "/.", volume], check=True)


if __name__ == "__main__":
    main()
