#!/bin/sh
# h00 with a server that is left running, as it would be at a power cut.
# Verdict: finding
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --workload-timeout 40s \
  --setup ': > log' \
  --workload 'sleep 1000 > /dev/null 2>&1 & for n in 1 2 3; do echo $n >> log; mark $n; done' \
  --check '[ $(wc -l < log) -ge $(wc -l) ]' \
  "$@"
