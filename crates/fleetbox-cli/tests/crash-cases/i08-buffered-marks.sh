#!/bin/sh
# A pipe holds the marks back until after the only fsync.
# Verdict: warning
# Expect: all marks arrived together
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 \
  --setup ': > log' \
  --workload '{ for n in 1 2; do echo $n >> log; echo mark $n; done; sync log; } | sort' \
  --check '[ $(wc -l < log) -ge $(wc -l) ]' \
  "$@"
