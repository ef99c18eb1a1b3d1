#!/bin/sh
# The data is overwritten in place, so a failed flush is the only sign that it is still in the cache of the disk.
# Verdict: finding
# Expect: the check fails if flush 1 fails, and the power is cut
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 --io-errors flush \
  --setup 'echo old > f' \
  --workload 'echo new 1<> f; sync -d f || :; mark saved' \
  --check 'read -r m || :; v=$(cat f); echo "f has [$v]"; [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
