#!/bin/sh
# An unsynced file gets a new name, and may be empty.
# Verdict: finding
# Expect: renamed into place before its content was synced
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --workload 'echo new > t; mv t f' \
  --check '[ ! -e f ] || [ "$(cat f)" = new ]' \
  "$@"
