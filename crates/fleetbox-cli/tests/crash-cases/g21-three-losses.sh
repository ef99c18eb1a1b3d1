#!/bin/sh
# g02, g08 and g11 in one run. The check fails only if all three are lost.
# Verdict: finding
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --subsets 0 \
  --setup 'echo old > f; echo old > m; yes a | head -c 4096 > d; tr a b < d > ~/b' \
  --workload 'python3 -S -c "import mmap; f = open(\"m\", \"r+b\"); m = mmap.mmap(f.fileno(), 0); m[:3] = b\"new\""
echo new > t; sync t; mv t f
dd if=$HOME/b of=d bs=4k oflag=direct conv=notrunc status=none; mark saved' \
  --check 'read -r _ || exit 0; read -r f < f; read -r m < m; read -r d < d; [ $f$m$d != oldolda ]' \
  "$@"
