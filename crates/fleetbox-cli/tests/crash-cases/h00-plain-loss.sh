#!/bin/sh
# Appends without any fsync. Most other h cases are variations of this bug.
# Verdict: finding
# Expect: "/data/log" was written, but not synced before the mark
# Expect: between:    the mark "1" and the mark "2"
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup ': > log' \
  --workload 'for n in 1 2 3; do echo $n >> log; mark $n; done' \
  --check '[ $(wc -l < log) -ge $(wc -l) ]' \
  "$@"
