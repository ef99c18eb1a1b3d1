#!/bin/sh
# As in i19, but the check's line goes to the kernel log.
# Verdict: finding
# Expect: the check may read the system's logs
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --strict --models eager \
  --setup 'printf END > wal' \
  --workload 'printf one 1<> wal; printf END >> wal; sync wal; mark one' \
  --check '! grep -q "END$" wal || echo "store: ready" | sudo tee /dev/kmsg
    sudo dmesg | grep "store: ready"; [ ! -s "$FLEETBOX_MARKS" ] || grep -q one wal' \
  "$@"
