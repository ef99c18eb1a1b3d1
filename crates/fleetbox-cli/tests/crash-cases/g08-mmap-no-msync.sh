#!/bin/sh
# A store through mmap is acknowledged without msync.
# Verdict: finding
# Expect: was written, but not synced before the mark
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'echo old > f' \
  --workload 'python3 -S -c "import mmap; f = open(\"f\", \"r+b\"); m = mmap.mmap(f.fileno(), 0); m[:3] = b\"new\""; mark saved' \
  --check 'read -r m || :; v=$(cat f); echo "f has [$v]"; [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
