#!/bin/sh
# The workload kills a process while the eager model holds it for a sync, and then waits for it.
# Verdict: pass
# Expect: coverage:   exhaustive
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models eager --workload-timeout 1m \
  --setup ': > f' \
  --workload 'echo new > f; sync f; mark saved; python3 -IS -c "
import os
child = os.fork()
while child == 0:
    os.utime(\"f\")
status = os.open(f\"/proc/{child}/stat\", os.O_RDONLY)
while os.pread(status, 99, 0).split()[2] != b\"t\":
    os.sched_yield()
os.kill(child, 9)
os.wait()"' \
  --check '[ ! -s "$FLEETBOX_MARKS" ] || grep -qx new f' \
  "$@"
