#!/bin/sh
# The rename is acknowledged without an fsync of the directory.
# Verdict: finding
# Expect: "/data/f" was renamed into place, but its directory was not synced
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'echo old > f' \
  --workload 'echo new > t; sync t; mv t f; mark saved' \
  --check 'read -r m || :; v=$(cat f); echo "f has [$v]"; [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
