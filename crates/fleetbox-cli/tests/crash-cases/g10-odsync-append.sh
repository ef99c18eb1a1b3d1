#!/bin/sh
# Appends with O_DSYNC.
# Verdict: pass
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup ': > log' \
  --workload 'for n in 1 2; do echo $n | dd of=log oflag=append,dsync conv=notrunc status=none; mark $n; done' \
  --check '[ $(wc -l < log) -ge $(wc -l) ]' \
  "$@"
