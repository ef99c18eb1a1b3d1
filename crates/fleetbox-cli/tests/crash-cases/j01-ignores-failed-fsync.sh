#!/bin/sh
# An append is acknowledged even if its fsync fails.
# Verdict: finding
# Expect: the check fails if write 1 fails, and the power is cut
# Expect: lost a
# Expect: failed before any mark
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 --io-errors write \
  --setup 'echo first > log' \
  --workload 'echo a >> log; sync log || :; mark a' \
  --check 'while read -r m; do grep -qx "$m" log || { echo "lost $m"; exit 1; }; done' \
  "$@"
