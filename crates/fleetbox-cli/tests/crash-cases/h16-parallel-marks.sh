#!/bin/sh
# Three correct writers in the background, each with its marks.
# If their syncs happen to share one commit, all marks follow the last write, which is a warning.
# Verdict: pass with a warning
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --subsets 1 \
  --setup ': > log' \
  --workload 'for n in 1 2 3; do (echo $n >> log; sync log; mark $n) & done; wait' \
  --check 'while read -r n; do grep -qx $n log; done' \
  "$@"
