#!/bin/sh
# h12, but the server in the background keeps its standard output.
# Verdict: finding
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --workload-timeout 20s \
  --setup ': > log' \
  --workload 'sleep 1000 & for n in 1 2 3; do echo $n >> log; mark $n; done' \
  --check '[ $(wc -l < log) -ge $(wc -l) ]' \
  "$@"
