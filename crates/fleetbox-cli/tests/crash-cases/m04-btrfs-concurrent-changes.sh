#!/bin/sh
# Several processes change directories at once, so a commit can contain one change of each.
# Verdict: pass
# Expect: limit:      two threads changed files at the same time
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --fs btrfs --models eager \
  --setup 'echo old > f' \
  --workload 'for n in 1 2 3; do (: >a$n; : >b$n; : >c$n) & done; wait; echo new > t; sync t; mv t f; sync .; mark saved' \
  --check 'grep -qx new f || { grep -qx old f && [ ! -s "$FLEETBOX_MARKS" ]; }' \
  "$@"
