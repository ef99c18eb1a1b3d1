#!/bin/sh
# The check restores into a file that the setup has made.
# Verdict: finding
# Expect: lost mark:  "1"
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 \
  --setup ': > log; : > ~/copy' \
  --workload 'mark a; mark b; mark begins; echo 1 >> log; mark 1; sync log; mark synced; mark c; mark d' \
  --check 'cat log >> ~/copy; ! grep -qx 1 || [ -s ~/copy ]' \
  "$@"
