#!/bin/sh
# open(O_TRUNC), write, fsync: a cut after the truncation leaves an empty file, on any file system.
# Verdict: finding
# Expect: truncated and rewritten in place
# Expect: model:      eager
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'echo old > f' \
  --workload 'echo new > f; sync f; mark saved' \
  --check 'read -r m || :; v=$(cat f); echo "f has [$v]"; [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
