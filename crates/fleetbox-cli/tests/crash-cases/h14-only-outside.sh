#!/bin/sh
# The workload writes nothing to /data.
# Verdict: refused
# Expect: wrote nothing to /data
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --workload 'echo x > ~/f; mark 1' \
  --check true \
  "$@"
