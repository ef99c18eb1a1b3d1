#!/bin/sh
# The program prints and flushes its mark just before its fsync, three times.
# Verdict: finding
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --subsets 0 \
  --setup ': > log' \
  --workload 'python3 -S -c "
import os
fd = os.open(\"log\", os.O_WRONLY | os.O_APPEND)
for n in range(3):
    os.write(fd, b\"x\\n\"); print(\"mark\", n, flush=True); os.fsync(fd)"' \
  --check '[ $(wc -l < log) -ge $(wc -l) ]' \
  "$@"
