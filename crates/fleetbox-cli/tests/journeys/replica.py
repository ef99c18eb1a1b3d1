"""Prints each datagram, and then confirms it. It goes into the background once it listens."""

import os
import socket

server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("", 7000))
if os.fork() == 0:
    os.setsid()
    while True:
        operation, primary = server.recvfrom(64)
        os.write(1, operation)
        server.sendto(b"!", primary)
