#!/bin/sh
# A check of consistency only, with too small a budget.
# Verdict: warning
# Expect: made no marks
# Expect: states were not checked
# Expect: not exhaustive
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --max-states 2 \
  --workload 'date > f' \
  --check 'true' \
  "$@"
