#!/bin/sh
# A check that writes nothing has no recovery to interrupt.
# Verdict: warning
# Expect: no second crash was tested
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy,eager --recovery --max-recoveries 2 \
  --setup 'echo first > log' \
  --workload 'echo a >> log; sync log; mark a' \
  --check 'while read -r m; do grep -qx "$m" log || { echo "lost $m"; exit 1; }; done' \
  "$@"
