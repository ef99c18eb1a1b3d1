#!/bin/sh
# A correct replacement of a file.
# Verdict: pass
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --fs xfs \
  --setup 'echo old > f' \
  --workload 'echo new > t; sync t; mv t f; sync .; mark saved' \
  --check 'grep -qx new f || { grep -qx old f && [ ! -s "$FLEETBOX_MARKS" ]; }' \
  "$@"
