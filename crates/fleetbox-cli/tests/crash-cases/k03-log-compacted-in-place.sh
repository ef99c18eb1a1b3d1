#!/bin/sh
# The recovery truncates the log and writes it again.
# Verdict: finding
# Expect: of the recovery
# Expect: lost
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy,eager --recovery --max-recoveries 2 \
  --setup 'echo first > log' \
  --workload 'echo a >> log; sync log; mark a' \
  --check 'lines=$(sort -u log); echo "$lines" > log; sync log
    while read -r m; do grep -qx "$m" log || { echo "lost $m"; exit 1; }; done' \
  "$@"
