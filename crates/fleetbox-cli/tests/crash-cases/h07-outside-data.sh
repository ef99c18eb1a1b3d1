#!/bin/sh
# The program keeps its file in /var/lib, and only its log is in /data, the working directory. The check asks for soundness.
# Verdict: warning
# Expect: not tested: "/var/lib/app/f"
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'sudo install -d -o $(id -u) /var/lib/app' \
  --workload '{ echo starting; echo new > /var/lib/app/t; mv /var/lib/app/t /var/lib/app/f; } > server.log; mark saved' \
  --check '[ ! -e /var/lib/app/f ] || [ -s /var/lib/app/f ]' \
  "$@"
