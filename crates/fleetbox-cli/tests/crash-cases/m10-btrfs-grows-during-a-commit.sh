#!/bin/sh
# A log is extended and then filled, as in g23, while the eager model is still syncing the change of another process.
# Verdict: finding
# Expect: "/data/log" was extended before its data was written
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --strict --fs btrfs --models eager --subsets 0 \
  --setup ': > log; : > other' \
  --workload 'python3 -IS -c "
import os
log = os.open(\"log\", os.O_WRONLY)
child = os.fork()
if child == 0:
    os.chmod(\"other\", 0o600)
    os._exit(0)
status = os.open(f\"/proc/{child}/stat\", os.O_RDONLY)
while os.pread(status, 99, 0).split()[2] not in b\"tZ\":
    os.sched_yield()
os.posix_fallocate(log, 0, 7)
os.write(log, b\"record\\n\")
os.fsync(log)
os.wait()"; mark one' \
  --check 'if [ -s log ] || [ -s "$FLEETBOX_MARKS" ]; then grep -qax record log; fi' \
  "$@"
