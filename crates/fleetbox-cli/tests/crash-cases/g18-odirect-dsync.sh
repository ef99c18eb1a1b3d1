#!/bin/sh
# O_DIRECT with O_DSYNC.
# Verdict: pass
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'head -c 8192 /dev/zero | tr "\0" a > f; tr a b < f > ~/b' \
  --workload 'dd if=$HOME/b of=f bs=4k count=1 oflag=direct,dsync conv=notrunc status=none; mark saved' \
  --check '! read -r m || [ $(head -c1 f) = b ]' \
  "$@"
