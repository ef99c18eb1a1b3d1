#!/bin/sh
# h00 for a program with a fixed directory, which workload and check bind to /data.
# Verdict: finding
# Expect: "/data/log" was written, but not synced before the mark
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'sudo mkdir /var/lib/app; : > log' \
  --workload 'sudo mount --bind /data /var/lib/app; cd /var/lib/app; for n in 1 2 3; do echo $n >> log; mark $n; done' \
  --check 'sudo mount --bind /data /var/lib/app; cd /var/lib/app; [ $(wc -l < log) -ge $(wc -l) ]' \
  "$@"
