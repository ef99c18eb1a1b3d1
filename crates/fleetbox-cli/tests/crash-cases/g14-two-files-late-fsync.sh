#!/bin/sh
# head is written before data is synced: the kernel may write it back first.
# Verdict: finding
# Expect: "/data/head" reached the disk before "/data/data"
# Expect: model:      reordered
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'echo 0 > data; echo 0 > head' \
  --workload 'echo 1 1<> data; echo 1 1<> head; sync -d data; sync -d head; mark saved' \
  --check 'read -r d < data; read -r h < head; echo "data $d, head $h"; [ $d -ge $h ]' \
  "$@"
