#!/bin/sh
# The check remembers a good state in the kernel, where no clean-up finds it.
# Verdict: finding
# Expect: lost mark:  "1"
# Expect: one check affects the next
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 \
  --setup ': > log' \
  --workload 'mark begins; echo 1 >> log; mark 1; sync log; mark synced' \
  --check '[ ! -s log ] || sudo hostname seen; ! grep -qx 1 || [ $(hostname) = seen ]' \
  "$@"
