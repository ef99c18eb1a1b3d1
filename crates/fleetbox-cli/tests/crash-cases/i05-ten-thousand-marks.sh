#!/bin/sh
# h00 with 10,000 marks.
# Verdict: finding
# Expect: marks: 10000
# Expect: lost mark:  "1"
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup ': > log' \
  --workload 'for n in $(seq 10000); do echo $n >> log; echo mark $n; done' \
  --check '[ $(wc -l < log) -ge $(wc -l) ]' \
  "$@"
