#!/bin/sh
# A body (block 1) and the header that points to it (block 0) share one fdatasync. One of four states is bad.
# Verdict: finding
# Expect: only part of the writes to "/data/f"
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'head -c 8192 /dev/zero | tr "\0" a > f; tr a b < f > ~/b' \
  --workload 'dd if=$HOME/b of=f bs=4k count=1 seek=1 conv=notrunc status=none; dd if=$HOME/b of=f bs=4k count=1 conv=notrunc,fdatasync status=none; mark saved' \
  --check '[ $(head -c1 f)$(tail -c1 f) != ba ]' \
  "$@"
