#!/bin/sh
# Three correct writers in the background, each with its marks.
# Their syncs may share one commit, so each writes twice: some mark then always comes before the last write.
# Verdict: pass
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --subsets 1 \
  --setup ': > log' \
  --workload 'for n in 1 2 3; do (for m in a$n b$n; do echo $m >> log; sync log; mark $m; done) & done; wait' \
  --check 'while read -r n; do grep -qx $n log; done' \
  "$@"
