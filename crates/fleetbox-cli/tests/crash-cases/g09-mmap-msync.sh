#!/bin/sh
# A store through mmap, then msync.
# Verdict: pass
# Expect: not tested: crashes between mmap stores to "/data/
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'echo old > f' \
  --workload 'python3 -S -c "import mmap; f = open(\"f\", \"r+b\"); m = mmap.mmap(f.fileno(), 0); m[:3] = b\"new\"; m.flush()"; mark saved' \
  --check 'read -r m || :; v=$(cat f); echo "f has [$v]"; [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
