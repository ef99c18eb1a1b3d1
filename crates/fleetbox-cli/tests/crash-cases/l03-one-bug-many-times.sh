#!/bin/sh
# Failures that differ only in their numbers are one finding.
# Verdict: finding
# Expect: alike:      5 more
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 --all-findings \
  --setup 'echo first > log' \
  --workload 'for n in 1 2 3; do echo $n >> log; mark $n; sync log; done' \
  --check 'while read -r m; do grep -qx "$m" log || { echo "lost $m"; exit 1; }; done' \
  "$@"
