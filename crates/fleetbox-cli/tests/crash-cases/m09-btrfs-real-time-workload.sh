#!/bin/sh
# A real-time process cannot be held after each of its changes.
# Verdict: warning
# Expect: the eager model has missed crashes
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --fs btrfs --models eager \
  --setup 'echo old > f' \
  --workload 'sudo chrt -f 2 sh -c ": >a; : >b; : >c"; echo new > t; sync t; mv t f; sync .; mark saved' \
  --check 'grep -qx new f || { grep -qx old f && [ ! -s "$FLEETBOX_MARKS" ]; }' \
  "$@"
