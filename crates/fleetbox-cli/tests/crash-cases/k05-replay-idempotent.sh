#!/bin/sh
# The log holds the old value beside the increment, so replaying it twice does no harm.
# Verdict: pass
# Expect: recovery:   checked
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy,eager --recovery --max-recoveries 2 \
  --setup 'echo 10 > f' \
  --workload 'echo "$(cat f) + 5" > t; sync t; mv t wal; sync .; mark added' \
  --check 'if [ -e wal ]; then echo $(($(cat wal))) 1<> f; sync f; rm wal; sync .; fi
    read -r m || :; v=$(cat f); echo "f has [$v]"; [ "$v" = 15 ] || [ "$v$m" = 10 ]' \
  "$@"
