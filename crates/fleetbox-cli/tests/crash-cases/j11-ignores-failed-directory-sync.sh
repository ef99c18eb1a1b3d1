#!/bin/sh
# A file is replaced correctly, but an error of the directory's fsync is only logged.
# Verdict: finding
# Expect: the rename to "/data/f" never reached the disk
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --fs xfs --models lazy --subsets 0 --io-errors flush \
  --setup 'echo old > f' \
  --workload 'echo new > t; sync t; mv t f; sync . || echo "cannot sync the directory"; mark saved' \
  --check 'read -r m || :; v=$(cat f); [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
