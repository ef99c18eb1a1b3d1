#!/bin/sh
# Several processes change directories at once, and each has to wait for a commit of its own changes.
# Verdict: pass
# Expect: coverage:   exhaustive
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --fs btrfs --models eager \
  --setup 'echo old > f' \
  --workload 'for n in 1 2 3; do (: >a$n; : >b$n; : >c$n) & done; wait; echo new > t; sync t; mv t f; sync .; mark saved' \
  --check 'grep -qx new f || { grep -qx old f && [ ! -s "$FLEETBOX_MARKS" ]; }' \
  "$@"
