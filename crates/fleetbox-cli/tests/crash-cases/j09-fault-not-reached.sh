#!/bin/sh
# An overwrite needs no space, so the disk cannot fill up.
# Verdict: warning
# Expect: inconclusive: no run of the workload reached an I/O error
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 --io-errors full \
  --setup 'echo old > f' \
  --workload 'echo new 1<> f; sync f; mark saved' \
  --check 'read -r m || :; v=$(cat f); echo "f has [$v]"; [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
