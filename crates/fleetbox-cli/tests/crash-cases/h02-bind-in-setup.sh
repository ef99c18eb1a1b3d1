#!/bin/sh
# A correct program. The setup binds /data to its fixed directory.
# Verdict: refused
# Expect: also mounted the recorded disk at /var/lib/app
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'sudo mkdir /var/lib/app; sudo mount --bind /data /var/lib/app; cd /var/lib/app; : > log' \
  --workload 'cd /var/lib/app; for n in 1 2; do echo $n >> log; sync log; mark $n; done' \
  --check 'cd /var/lib/app; [ $(wc -l < log) -ge $(wc -l) ]' \
  "$@"
