"""A real engine whose replies are changed on their way to the caller.

mock_engine.py FLEETBOX answer OPERATION JSON    replaces the answers to one operation
mock_engine.py FLEETBOX die OPERATION            ends when that operation is requested
mock_engine.py FLEETBOX hold OPERATION FILE      creates FILE, and delays that request until FILE is gone
mock_engine.py FLEETBOX canary INDEX TEXT FILE   replaces the INDEXth kind of string, and then creates FILE
"""

import json
import os
import struct
import subprocess
import sys
import threading
import time

FAREWELL = 0xFFFFFFFF
HTTP2_PREFACE_BYTES = 24
HELLO_BYTES = 24

fleetbox, mode, *arguments = sys.argv[1:]
engine = subprocess.Popen([fleetbox, "serve", "--stdio"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
operations = {}
string_places = []


def note_request(stream, kind, message):
    if isinstance(message, dict):
        operation = operations.setdefault(stream, next(iter(message), None))
        if mode == "die" and operation == arguments[0]:
            engine.kill()
            os._exit(1)
        if mode == "hold" and operation == arguments[0]:
            open(arguments[1], "w").close()
            while os.path.exists(arguments[1]):
                time.sleep(0.02)
    return message


def with_canary(value, place):
    if isinstance(value, dict):
        return {key: with_canary(item, f"{place}.{key}") for key, item in value.items()}
    if isinstance(value, list):
        return [with_canary(item, place) for item in value]
    if isinstance(value, str):
        if place not in string_places:
            string_places.append(place)
        if string_places.index(place) == int(arguments[0]):
            with open(arguments[2], "w") as file:
                file.write(place)
            return arguments[1].replace("ESC", "\x1b")
    return value


def change_reply(stream, kind, message):
    if mode == "canary":
        return with_canary(message, operations.get(stream))
    if mode == "answer" and kind == b"D" and operations.get(stream) == arguments[0]:
        return json.loads(arguments[1])
    return message


def changed_frame(frame, change):
    """Applies the change to an HTTP/2 DATA frame that is one part with JSON."""
    try:
        message = json.loads(frame[14:])
    except ValueError:
        return frame
    kind = frame[9:10]
    if frame[3] != 0 or kind not in b"MDJ":
        return frame
    content = json.dumps(change(frame[5:9], kind, message)).encode()
    part = kind + struct.pack(">I", len(content)) + content
    return len(part).to_bytes(3, "big") + frame[3:9] + part


def relay(source, sink, change, hello_bytes=0, skip=0):
    """Keeps the number of records, which both sides count. A frame that spans records stays as it is."""
    for read in (source.readline, lambda: source.read(hello_bytes)):
        sink.write(read())
        sink.flush()
    while len(header := source.read(12)) == 12:
        (length,) = struct.unpack(">I", header[:4])
        if length == FAREWELL:
            sink.write(header)
            break
        data = source.read(length)
        changed = data[:skip]
        while skip < length:
            end = skip + 9 + int.from_bytes(data[skip : skip + 3], "big")
            changed += changed_frame(data[skip:end], change) if end <= length else data[skip:]
            skip = end
        skip -= length
        sink.write(struct.pack(">I", len(changed)) + header[4:] + changed)
        sink.flush()
    sink.close()


requests = (sys.stdin.buffer, engine.stdin, note_request, HELLO_BYTES, HTTP2_PREFACE_BYTES)
threading.Thread(target=relay, args=requests, daemon=True).start()
try:
    relay(engine.stdout, sys.stdout.buffer, change_reply)
finally:
    engine.wait()
    os._exit(0)
