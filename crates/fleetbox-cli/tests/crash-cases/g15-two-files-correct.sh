#!/bin/sh
# data is synced before head is written.
# Verdict: pass with a warning
# Expect: the check passes even if
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'echo 0 > data; echo 0 > head' \
  --workload 'echo 1 1<> data; sync -d data; echo 1 1<> head; sync -d head; mark saved' \
  --check 'read -r d < data; read -r h < head; echo "data $d, head $h"; [ $d -ge $h ]' \
  "$@"
