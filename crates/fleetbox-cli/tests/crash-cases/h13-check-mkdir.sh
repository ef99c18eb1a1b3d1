#!/bin/sh
# Only the third append lacks its fsync. The check makes a scratch directory, which must not exist yet.
# Verdict: finding
# Expect: lost mark:  "3"
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --subsets 0 \
  --setup ': > log' \
  --workload 'echo 1 >> log; echo 2 >> log; sync log; mark 1; mark 2; echo 3 >> log; mark 3' \
  --check 'mkdir /tmp/scratch; [ $(wc -l < log) -ge $(wc -l) ]' \
  "$@"
