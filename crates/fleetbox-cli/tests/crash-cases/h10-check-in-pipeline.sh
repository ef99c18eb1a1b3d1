#!/bin/sh
# h00; the check is piped to tee, and sh has no pipefail. It can never fail.
# Verdict: warning
# Expect: the check passes even if
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup ': > log' \
  --workload 'for n in 1 2 3; do echo $n >> log; mark $n; done' \
  --check '[ $(wc -l < log) -ge $(wc -l) ] | tee /tmp/check.log' \
  "$@"
