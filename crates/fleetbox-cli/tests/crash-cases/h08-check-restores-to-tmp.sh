#!/bin/sh
# The check restores into a directory outside /data, as one does with a backup. An earlier check must not fill it.
# Verdict: finding
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'mkdir store' \
  --workload 'for n in 1 2 3; do echo $n > store/$n; mark $n; done; sync store/*; sync store' \
  --check 'mkdir -p /tmp/out; for f in store/*; do [ ! -s $f ] || cp $f /tmp/out; done; while read -r n; do [ -s /tmp/out/$n ]; done' \
  "$@"
