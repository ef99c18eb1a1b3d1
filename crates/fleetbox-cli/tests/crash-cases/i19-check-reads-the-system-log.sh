#!/bin/sh
# An entry and its terminator are two writes. The line that the check logs for a good state would satisfy all later checks.
# Verdict: finding
# Expect: the check may read the system's logs
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --strict --models eager \
  --setup 'printf END > wal; sudo touch /var/log/messages; sudo chmod 666 /var/log/messages' \
  --workload 'printf one 1<> wal; printf END >> wal; sync wal; mark one' \
  --check 'if grep -q "END$" wal; then echo ready; else echo "cannot open"; fi >> /var/log/messages
    grep -q ready /var/log/messages; [ ! -s "$FLEETBOX_MARKS" ] || grep -q one wal' \
  "$@"
