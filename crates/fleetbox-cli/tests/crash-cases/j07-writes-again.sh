#!/bin/sh
# After a failed fsync, the data is written again before the next attempt.
# Verdict: pass
# Expect: faults:     write 1 of 1
# Expect: faults:     flush 1 of 1
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 --io-errors write,flush \
  --setup 'echo old > f' \
  --workload 'until echo new 1<> f && sync -d f; do :; done; mark saved' \
  --check 'read -r m || :; v=$(cat f); echo "f has [$v]"; [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
