#!/bin/sh
# A correct program. Its check works only once in each VM.
# Verdict: pass
# Expect: one check affects the next
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 \
  --setup ': > log' \
  --workload 'echo 1 >> log; sync log; mark 1' \
  --check '[ $(hostname) != seen ]; sudo hostname seen; [ $(wc -l < log) -ge $(wc -l) ]' \
  "$@"
