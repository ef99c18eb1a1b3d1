"""Greets one client, and exits."""

import socket

client, _ = socket.create_server(("", 7000)).accept()
client.sendall(b"hello")
client.close()
