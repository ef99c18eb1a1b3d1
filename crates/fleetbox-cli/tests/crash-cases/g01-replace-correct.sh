#!/bin/sh
# Write, fsync, rename, fsync of the directory.
# Verdict: pass
# Expect: coverage:   exhaustive
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'echo old > f' \
  --workload 'echo new > t; sync t; mv t f; sync .; mark saved' \
  --check 'read -r m || :; v=$(cat f); echo "f has [$v]"; [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
