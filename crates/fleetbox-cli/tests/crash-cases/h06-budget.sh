#!/bin/sh
# h00 with a budget that is shorter than the start of a fork.
# Verdict: finding
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --max-time 1s \
  --setup ': > log' \
  --workload 'for n in 1 2 3; do echo $n >> log; mark $n; done' \
  --check '[ $(wc -l < log) -ge $(wc -l) ]' \
  "$@"
