#!/bin/sh
# An append that stops at the first error.
# Verdict: pass
# Expect: faults:     write
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 --io-errors write,flush \
  --setup 'echo first > log' \
  --workload 'echo a >> log; sync log; mark a' \
  --check 'while read -r m; do grep -qx "$m" log || { echo "lost $m"; exit 1; }; done' \
  "$@"
