#!/bin/sh
# The check succeeds, but one state makes the kernel log a bug.
# Verdict: finding
# Expect: the guest fails its health check if the power is cut after the mark "1"
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 \
  --setup ': > log' \
  --workload 'mark begins; echo 1 >> log; mark 1; sync log; mark synced' \
  --check '[ "$(tail -n1)" != 1 ] || [ -s log ] || echo "<2>BUG: unable to handle page fault" | sudo tee /dev/kmsg' \
  "$@"
