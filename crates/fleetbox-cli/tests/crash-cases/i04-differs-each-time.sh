#!/bin/sh
# A correct workload with other files and marks in each run.
# Verdict: pass
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --subsets 0 \
  --workload 'read -r name < /proc/sys/kernel/random/uuid; date > $name; sync $name .; mark $name' \
  --check 'xargs -r ls' \
  "$@"
