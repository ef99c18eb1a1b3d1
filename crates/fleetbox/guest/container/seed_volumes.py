"""Creates volumes with the image's files, owner and mode at their paths, and a missing working directory, as Docker does.

The arguments are the container's root and working directory, then a directory and a path in the container for each volume.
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
    root, working_directory, *pairs = sys.argv[1:]
    os.umask(0o022)
    os.makedirs(resolve(root, [os.path.join("/", working_directory)])[0], exist_ok=True)
    # Programs look for this file to tell whether they run in a container.
    if not os.path.lexists(root + "/.dockerenv"):
        os.close(os.open(root + "/.dockerenv", os.O_CREAT, 0o755))
    for volume, source in zip(pairs[::2], resolve(root, pairs[1::2])):
        os.makedirs(volume, exist_ok=True)
        # A volume that is mounted twice is only filled once.
        if os.path.isdir(source) and not os.listdir(volume):
            subprocess.run(["cp", "-a", source + "/.", volume], check=True)


if __name__ == "__main__":
    main()
