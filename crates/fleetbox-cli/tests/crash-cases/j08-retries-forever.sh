#!/bin/sh
# The workload waits for free space that never comes. It is stopped, and what it acknowledged is still checked.
# Verdict: warning
# Expect: runs did not end by themselves
# Expect: , 1 hung
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 --io-errors full \
  --setup 'echo old > f' \
  --workload 'until echo new > t; do sleep 1; done; sync t; mv t f; sync .; mark saved' \
  --check 'read -r m || :; v=$(cat f); echo "f has [$v]"; [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
