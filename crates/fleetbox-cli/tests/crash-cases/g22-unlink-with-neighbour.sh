#!/bin/sh
# g06, but the journal is committed in the gap, as by any other program's fsync. It shows that the state is real on default ext4.
# Verdict: finding
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --subsets 0 \
  --setup 'echo old > f' \
  --workload 'echo new > t; sync t; rm f; touch other; sync other; mv t f; sync .; mark saved' \
  --check 'read -r m || :; v=$(cat f); echo "f has [$v]"; [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
