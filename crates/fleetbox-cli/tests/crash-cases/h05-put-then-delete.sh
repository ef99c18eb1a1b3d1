#!/bin/sh
# A queue without any fsync: a job is acknowledged, and later taken. A cut after the first mark loses the job.
# Verdict: finding
# Expect: "/data/job" was created
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --workload 'echo job > job; mark queued; mark taking; rm job; mark taken' \
  --check '[ "$(tail -n1)" != queued ] || [ -s job ]' \
  "$@"
