#!/bin/sh
# head must not be ahead of data. Both are overwritten, and nothing orders them.
# Verdict: finding
# Expect: "/data/head" reached the disk before "/data/data"
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'echo 0 > data; echo 0 > head' \
  --workload 'echo 1 1<> data; echo 1 1<> head' \
  --check 'read -r d < data; read -r h < head; echo "data $d, head $h"; [ $d -ge $h ]' \
  "$@"
