#!/bin/sh
# The recovery syncs the data before it deletes the log.
# Verdict: pass
# Expect: recovery:   checked
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy,eager --recovery --max-recoveries 2 \
  --setup 'echo old > f' \
  --workload 'echo new > t; sync t; mv t wal; sync .; mark saved' \
  --check 'if [ -e wal ]; then cat wal 1<> f; sync f; rm wal; sync .; fi
    read -r m || :; v=$(cat f); echo "f has [$v]"; [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
