#!/bin/sh
# h00 beside 100,000 other files.
# Verdict: finding
# Expect: "/data/log" is empty
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --size 2G \
  --setup ': > log; mkdir many; cd many; seq 100000 | xargs touch' \
  --workload 'for n in 1 2; do echo $n >> log; mark $n; done' \
  --check '[ $(wc -l < log) -ge $(wc -l) ]' \
  "$@"
