#!/bin/sh
# The store takes the loss of its shared memory for a reboot, and then drops a commit that was synced.
# Verdict: finding
# Expect: lost mark:  "1"
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --real-boots --models lazy --subsets 0 \
  --setup 'echo 0 > log; cp log checkpoint; touch /dev/shm/store' \
  --workload 'echo 1 >> log; sync log; mark 1' \
  --check '[ -e /dev/shm/store ] || cp checkpoint log; [ ! -s "$FLEETBOX_MARKS" ] || grep -qx 1 log' \
  "$@"
