"""Relays an engine's output with one word replaced by another of the same length."""

import os
import sys

real, shown = (word.encode() for word in sys.argv[1:])
assert len(real) == len(shown)
while data := os.read(0, 1 << 20):
    sys.stdout.buffer.write(data.replace(real, shown))
    sys.stdout.buffer.flush()
