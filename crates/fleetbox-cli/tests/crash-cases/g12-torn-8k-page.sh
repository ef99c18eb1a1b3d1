#!/bin/sh
# One page of 8 KiB is overwritten in place and synced. Two of the four states of its two blocks are torn.
# Verdict: finding
# Expect: only part of the writes to "/data/f"
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'head -c 8192 /dev/zero | tr "\0" a > f; tr a b < f > ~/b' \
  --workload 'dd if=$HOME/b of=f bs=8k conv=notrunc,fdatasync status=none; mark saved' \
  --check '[ $(head -c1 f) = $(tail -c1 f) ]' \
  "$@"
