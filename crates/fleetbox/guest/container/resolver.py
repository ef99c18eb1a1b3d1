"""Answers DNS queries for the names of Compose services at 127.0.0.11, like Docker's embedded server.

The argument is a JSON object with the IPv4 addresses of each name. A name without addresses belongs to a service on
another network. All other queries go to the VM's own server. The program returns once it listens, and goes on as a daemon.
"""

import json
import os
import socket
import socketserver
import struct
import sys
import threading

ADDRESS = ("127.0.0.11", 53)
TIMEOUT_S = 10
TTL_S = 600
HEADER_BYTES = 12
TYPE_A = 1
NAME_ERROR = 3
NAMES: "dict[str, list[str]]" = json.loads(sys.argv[1])


def answer(query: bytes) -> "bytes | None":
    """Returns None if the query is not about a service."""
    labels = []
    end = HEADER_BYTES
    while query[end]:
        labels.append(query[end + 1 : end + 1 + query[end]])
        end += 1 + query[end]
    addresses = NAMES.get(b".".join(labels).decode("latin-1").lower())
    if addresses is None:
        return None
    records = addresses if struct.unpack_from("!H", query, end + 1)[0] == TYPE_A else []
    # The flags say that this is a response, and that recursion is desired and available.
    flags = 0x8180 | (0 if addresses else NAME_ERROR)
    response = query[:2] + struct.pack("!5H", flags, 1, len(records), 0, 0) + query[HEADER_BYTES : end + 5]
    for address in records:
        # The record's name is a pointer to the question.
        response += struct.pack("!3HIH", 0xC000 | HEADER_BYTES, TYPE_A, 1, TTL_S, 4) + socket.inet_aton(address)
    return response


def connect_upstream(kind: int) -> socket.socket:
    # systemd's stub does not resolve names without a dot, such as those of other VMs.
    path = next(filter(os.path.exists, ["/run/systemd/resolve/resolv.conf", "/etc/resolv.conf"]))
    with open(path) as file:
        server = next(line.split()[1] for line in file if line.startswith("nameserver"))
    upstream = socket.socket(socket.AF_INET6 if ":" in server else socket.AF_INET, kind)
    upstream.settimeout(TIMEOUT_S)
    upstream.connect((server, 53))
    return upstream


class DatagramHandler(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        query, listener = self.request
        response = answer(query)
        if response is None:
            with connect_upstream(socket.SOCK_DGRAM) as upstream:
                upstream.send(query)
                response = upstream.recv(1 << 16)
        listener.sendto(response, self.client_address)


class StreamHandler(socketserver.StreamRequestHandler):
    timeout = TIMEOUT_S

    def handle(self) -> None:
        for length in iter(lambda: self.rfile.read(2), b""):
            query = self.rfile.read(int.from_bytes(length, "big"))
            response = answer(query)
            if response is None:
                with connect_upstream(socket.SOCK_STREAM) as upstream, upstream.makefile("rb") as reader:
                    upstream.sendall(length + query)
                    response = reader.read(int.from_bytes(reader.read(2), "big"))
            self.wfile.write(len(response).to_bytes(2, "big") + response)


def main() -> None:
    socketserver.TCPServer.allow_reuse_address = True
    datagrams = socketserver.ThreadingUDPServer(ADDRESS, DatagramHandler)
    streams = socketserver.ThreadingTCPServer(ADDRESS, StreamHandler)
    if os.fork() == 0:
        # Standard error is the container's log, where an unanswered query must not appear.
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
        threading.Thread(target=streams.serve_forever, args=[None]).start()
        # Without a poll interval, an idle guest stays idle.
        datagrams.serve_forever(None)  # type: ignore[arg-type]


if __name__ == "__main__":
    main()
