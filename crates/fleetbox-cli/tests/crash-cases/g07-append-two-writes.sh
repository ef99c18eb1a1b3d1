#!/bin/sh
# A record without a checksum is appended by two writes: a cut in between leaves half of it.
# Verdict: finding
# Expect: "/data/log" is truncated (6 of 8 bytes)
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'echo a=1 > log' \
  --workload 'printf b= >> log; echo 2 >> log; sync log; mark b' \
  --check 'cat log; ! grep -qvx ".=[0-9]" log' \
  "$@"
