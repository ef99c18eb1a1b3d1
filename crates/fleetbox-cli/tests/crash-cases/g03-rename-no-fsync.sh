#!/bin/sh
# The file is not synced before it replaces another. ext4 hides this by a heuristic.
# Verdict: finding if portable
# Expect: "/data/f" is empty
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'echo old > f' \
  --workload 'echo new > t; mv t f; sync .; mark saved' \
  --check 'read -r m || :; v=$(cat f); echo "f has [$v]"; [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
