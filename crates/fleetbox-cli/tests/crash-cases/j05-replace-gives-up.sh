#!/bin/sh
# A replacement that stops at the first error. A failed write to the journal makes the file system read-only.
# Verdict: pass
# Expect: left the disk read-only
# Expect: faults:     full
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 --io-errors \
  --setup 'echo old > f' \
  --workload 'echo new > t; sync t; mv t f; sync .; mark saved' \
  --check 'read -r m || :; v=$(cat f); echo "f has [$v]"; [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
