#!/bin/sh
# The check follows the journal of its boot, which must have the check's own lines, and none of the setup's.
# Verdict: pass
# Expect: the check may read the system's logs
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 \
  --setup 'echo old > f; cat /proc/sys/kernel/random/boot_id > boot; logger -t store setup' \
  --workload 'echo new 1<> f; sync -d f; mark saved' \
  --check 'sudo systemd-run -q --wait logger -t store ready
    until sudo journalctl -b -t store | grep ready; do sleep 0.2; done
    grep -qf boot /proc/sys/kernel/random/boot_id || [ $(sudo journalctl -qb -t store | wc -l) = 1 ]
    [ ! -s "$FLEETBOX_MARKS" ] || grep new f' \
  "$@"
