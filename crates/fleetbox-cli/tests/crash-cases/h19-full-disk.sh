#!/bin/sh
# A replace that ignores ENOSPC. The setup fills the disk by hand.
# Verdict: refused
# Expect: the check fails without a crash
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --size 300M \
  --setup 'echo old > f; fallocate -l 1G fill || :; cat /dev/zero >> fill2 || :' \
  --workload 'echo new > t || :; sync t; mv t f; sync .; mark saved' \
  --check 'read -r m || :; v=$(cat f); echo "f has [$v]"; [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
