#!/bin/sh
# After a reboot, the store returns to its checkpoint, which drops a commit that was synced.
# Verdict: finding
# Expect: lost mark:  "1"
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --strict --models lazy \
  --setup 'echo 0 > log; cp log checkpoint; cat /proc/sys/kernel/random/boot_id > boot' \
  --workload 'echo 1 >> log; sync log; mark 1' \
  --check 'grep -qf boot /proc/sys/kernel/random/boot_id || cp checkpoint log
    [ ! -s "$FLEETBOX_MARKS" ] || grep -qx 1 log' \
  "$@"
