#!/bin/sh
# m05 without the sync of the directory.
# Verdict: finding
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --fs xfs \
  --setup 'echo old > f' \
  --workload 'echo new > t; sync t; mv t f; mark saved' \
  --check 'grep -qx new f || { grep -qx old f && [ ! -s "$FLEETBOX_MARKS" ]; }' \
  "$@"
