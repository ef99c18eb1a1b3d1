#!/bin/sh
# A log is extended and then filled, and its reader trusts the length. fallocate(1) would add an fsync.
# Verdict: finding
# Expect: "/data/log" was extended before its data was written
# Expect: "/data/log" contains only zeros
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --strict --models eager \
  --setup ': > log' \
  --workload 'python3 -IS -c "import os; os.posix_fallocate(os.open(\"log\", os.O_WRONLY), 0, 7)"
    echo record 1<> log; sync log; mark one' \
  --check 'if [ -s log ] || [ -s "$FLEETBOX_MARKS" ]; then grep -qax record log; fi' \
  "$@"
