#!/bin/sh
# The new file replaces the old one, although there was no room for its contents.
# Verdict: finding
# Expect: even without a power cut
# Expect: f has []
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 --io-errors full \
  --setup 'echo old > f' \
  --workload 'echo new > t || :; sync t; mv t f; sync .; mark saved' \
  --check 'read -r m || :; v=$(cat f); echo "f has [$v]"; [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
