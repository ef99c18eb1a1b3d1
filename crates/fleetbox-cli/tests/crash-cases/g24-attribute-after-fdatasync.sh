#!/bin/sh
# A file's mode is acknowledged after fdatasync, which does not commit attributes.
# Verdict: finding
# Expect: the attributes of "/data/f" were not synced
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'echo secret > f' \
  --workload 'chmod 600 f; sync -d f; mark private' \
  --check '[ ! -s "$FLEETBOX_MARKS" ] || [ $(stat -c %a f) = 600 ]' \
  "$@"
