#!/bin/sh
# Linux marks a page as clean when its write fails, so a second fsync succeeds without writing it.
# Verdict: finding
# Expect: the check fails if write 1 fails, and the power is cut
# Expect: f has [old]
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 --io-errors write \
  --setup 'echo old > f' \
  --workload 'echo new 1<> f; sync f || sync f; mark saved' \
  --check 'read -r m || :; v=$(cat f); echo "f has [$v]"; [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
