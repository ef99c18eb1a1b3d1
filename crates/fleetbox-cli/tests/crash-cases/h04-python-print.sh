#!/bin/sh
# Each record is acknowledged by a printed mark, and synced only at the close. Python buffers a pipe.
# Verdict: finding
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup ': > log' \
  --workload 'python3 -S -c "
import os, time
fd = os.open(\"log\", os.O_WRONLY | os.O_APPEND)
for n in range(3):
    os.write(fd, b\"x\\n\"); print(\"mark\", n); time.sleep(0.5)
os.fsync(fd)"' \
  --check '[ $(wc -l < log) -ge $(wc -l) ]' \
  "$@"
