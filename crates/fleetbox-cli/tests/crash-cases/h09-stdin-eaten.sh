#!/bin/sh
# h00; the recovery step reads its standard input, as ssh, psql or a tool with a prompt does, and so eats the marks.
# Verdict: warning
# Expect: the check passes even if
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup ': > log' \
  --workload 'for n in 1 2 3; do echo $n >> log; mark $n; done' \
  --check 'cat > /dev/null; [ $(wc -l < log) -ge $(wc -l) ]' \
  "$@"
