#!/bin/sh
# The second file is never synced, but `cat` takes its mark away from the loop.
# Verdict: warning
# Expect: the check only verifies the mark "lost" if it comes first
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 \
  --workload 'echo 1 > safe; sync safe .; mark safe; echo 1 > lost; mark lost' \
  --check 'while read -r name; do test -s "$name"; cat > /dev/null; done' \
  "$@"
