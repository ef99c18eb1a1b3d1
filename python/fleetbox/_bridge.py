"""The command that `fleetbox test` runs for each phase of a pytest test.

It sends its environment to pytest, which does the actual work, and exits with the code that pytest sends back. If
pytest dies, the socket closes and the phase fails. It imports almost nothing, because it starts for every test.
"""

import marshal
import os
import sys


def main() -> int:
    descriptor = int(os.environ["PYTEST_FLEETBOX_SOCKET"])
    try:
        with open(descriptor, "wb", closefd=False) as to_pytest:
            marshal.dump({"phase": sys.argv[1], "environment": dict(os.environ)}, to_pytest)
        reply = os.read(descriptor, 1)
    except OSError:
        return 1
    return reply[0] if reply else 1


if __name__ == "__main__":
    sys.exit(main())
