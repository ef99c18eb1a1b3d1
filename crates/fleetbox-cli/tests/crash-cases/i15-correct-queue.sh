#!/bin/sh
# h05 with its fsyncs. It ends as it began, which must not look like a check that cannot fail.
# Verdict: pass
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --allow-outside /var/tmp \
  --workload 'date > /var/tmp/notes; echo job > job; sync job .; mark queued; mark taking; rm job; sync .; mark taken' \
  --check '[ "$(tail -n1)" != queued ] || [ -s job ]' \
  "$@"
