#!/bin/sh
# A file is truncated and rewritten in place.
# Verdict: finding
# Expect: "/data/f" is empty
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --fs btrfs \
  --setup 'echo old > f' \
  --workload 'echo new > f; sync f; mark saved' \
  --check 'grep -qx new f || { grep -qx old f && [ ! -s "$FLEETBOX_MARKS" ]; }' \
  "$@"
