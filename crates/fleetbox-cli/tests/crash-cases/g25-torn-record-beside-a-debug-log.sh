#!/bin/sh
# A record is appended with two writes, as in g07. A debug log is incomplete at the same time, which does not matter.
# Verdict: finding
# Expect: likely:     "/data/log" was only partly written
# Expect not: likely:     "/data/debug"
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models eager --subsets 0 \
  --setup 'echo a=1 > log' \
  --workload 'echo saving >> debug; printf b= >> log; echo 2 >> log; sync log; echo saved >> debug; mark b' \
  --check '! grep -qvx ".=[0-9]" log' \
  "$@"
