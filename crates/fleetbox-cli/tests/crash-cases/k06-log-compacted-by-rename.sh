#!/bin/sh
# The recovery writes a new log, and renames it into place.
# Verdict: pass
# Expect: recovery:   checked
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy,eager --recovery --max-recoveries 2 \
  --setup 'echo first > log' \
  --workload 'echo a >> log; sync log; mark a' \
  --check 'sort -u log > t; sync t; mv t log; sync .
    while read -r m; do grep -qx "$m" log || { echo "lost $m"; exit 1; }; done' \
  "$@"
