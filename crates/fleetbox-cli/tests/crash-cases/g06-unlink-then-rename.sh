#!/bin/sh
# The old file is removed before the new one has its name: a cut in between leaves none, on any file system.
# Verdict: finding
# Expect: removed before its replacement
# Expect: "/data/f" is missing
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'echo old > f' \
  --workload 'echo new > t; sync t; rm f; mv t f; sync .; mark saved' \
  --check 'read -r m || :; v=$(cat f); echo "f has [$v]"; [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
