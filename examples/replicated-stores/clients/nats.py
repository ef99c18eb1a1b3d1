"""A long-lived client for the stream "set" on the local NATS server. With the argument "create", it creates that.

Each number has a subject of its own, so one request lists them all.
"""

import json
import os
import socket
import sys
from typing import Any


class Nats:
    def __init__(self) -> None:
        # A late reply to an earlier connection must not reach this one.
        self.inbox = f"inbox.{os.urandom(8).hex()}"
        self.stream = socket.create_connection(("127.0.0.1", 4222), timeout=4).makefile("rwb")
        self.requests = 0
        self.send('CONNECT {"verbose":false,"headers":true,"no_responders":true}')
        self.send(f"SUB {self.inbox}.* 1")

    def send(self, text: str) -> None:
        self.stream.write(f"{text}\r\n".encode())
        self.stream.flush()

    def request(self, subject: str, body: str) -> Any:
        self.requests += 1
        inbox = f"{self.inbox}.{self.requests}"
        self.send(f"PUB {subject} {inbox} {len(body)}\r\n{body}")
        while line := self.stream.readline().decode():
            if line.startswith("PING"):
                self.send("PONG")
            elif line.startswith(f"HMSG {inbox} "):
                raise ValueError("no responders")
            elif line.startswith(f"MSG {inbox} "):
                reply = json.loads(self.stream.readline())
                if "error" in reply:
                    raise ValueError(reply)
                return reply
        raise ConnectionResetError

    def numbers(self) -> list[str]:
        """Fails unless this member leads the stream, which is how fleetbox finds the leader."""
        # The first request spares the leader a list that a follower would throw away.
        for body in ["", '{"subjects_filter":">"}']:
            info = self.request("$JS.API.STREAM.INFO.set", body)
            if info["cluster"].get("leader") != os.environ["FLEETBOX_MEMBER"]:
                raise LookupError("not the leader")
        counts = info["state"].get("subjects", {})
        # NATS cuts the list after 100,000 subjects. Further pages would not be of the same moment.
        if info.get("total", 0) > len(counts):
            raise ValueError("the set is too large for one reply")
        return [subject.removeprefix("set.") for subject, count in counts.items() for _ in range(count)]


if sys.argv[1:] == ["create"]:
    Nats().request("$JS.API.STREAM.CREATE.set", '{"name":"set","subjects":["set.*"],"num_replicas":3}')
    sys.exit()

nats = None
for line in sys.stdin:
    request, operation, *value = line.split()
    try:
        nats = nats or Nats()
        if operation == "write":
            nats.request(f"set.{value[0]}", value[0])
            print(request, "ok", flush=True)
        else:
            print(request, "ok", *nats.numbers(), flush=True)
    except LookupError:
        print(request, "fail", flush=True)
    except (OSError, ValueError) as error:
        nats = None
        print(request, "unknown", repr(error), flush=True)
