"""The agent's event loop, and its lines of JSON to the host."""

import json
import select
import sys
from typing import Callable

readers: "dict[int, Callable[[], None]]" = {}


def send(kind: str, value: object) -> None:
    sys.stdout.write(json.dumps({kind: value}) + "\n")
    sys.stdout.flush()


def run_forever() -> None:
    while True:
        for fd in select.select(list(readers), [], [])[0]:
            # An earlier reader may have closed it.
            if fd in readers:
                readers[fd]()
