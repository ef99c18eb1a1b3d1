#!/bin/sh
# The log holds an increment, so a recovery that is interrupted before it deletes the log adds it twice.
# Verdict: finding
# Expect: of the recovery
# Expect: f has [20]
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy,eager --recovery --max-recoveries 2 \
  --setup 'echo 10 > f' \
  --workload 'echo 5 > t; sync t; mv t wal; sync .; mark added' \
  --check 'if [ -e wal ]; then echo $(($(cat f) + $(cat wal))) 1<> f; sync f; rm wal; sync .; fi
    read -r m || :; v=$(cat f); echo "f has [$v]"; [ "$v" = 15 ] || [ "$v$m" = 10 ]' \
  "$@"
