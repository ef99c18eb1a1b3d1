#!/bin/sh
# A service is running in the mount point.
# Verdict: refused
# Expect: in use by sleep
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --mount-point /srv \
  --prepare 'cd /srv; sleep 1000 > /dev/null 2>&1 &' \
  --workload 'true' \
  --check 'true' \
  "$@"
