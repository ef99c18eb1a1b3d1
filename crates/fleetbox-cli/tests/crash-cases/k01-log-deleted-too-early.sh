#!/bin/sh
# The recovery deletes the log before the data that it has copied from there is synced.
# Verdict: finding
# Expect: of the recovery
# Expect: f has [old]
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy,eager --recovery --max-recoveries 2 \
  --setup 'echo old > f' \
  --workload 'echo new > t; sync t; mv t wal; sync .; mark saved' \
  --check 'if [ -e wal ]; then cat wal 1<> f; rm wal; sync .; sync f; fi
    read -r m || :; v=$(cat f); echo "f has [$v]"; [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
