#!/bin/sh
# h00 inside the idiom of flock(1), with descriptor 9.
# Verdict: finding
# Expect: "/data/log" was written, but not synced before the mark
# Expect not: likely:     "/data/lock"
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup ': > log' \
  --workload '( flock 9; for n in 1 2 3; do echo $n >> log; mark $n; done ) 9> lock' \
  --check '[ $(wc -l < log) -ge $(wc -l) ]' \
  "$@"
