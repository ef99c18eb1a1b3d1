#!/bin/sh
# h00 with the workload in a script of its own.
# Verdict: finding
# Expect: "/data/log" was written, but not synced before the mark
# shellcheck disable=SC2016,SC2088
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup ': > log; printf "%s\n" "#!/bin/sh" "for n in 1 2 3; do echo \$n >> log; mark \$n; done" "echo done" > ~/load; chmod +x ~/load' \
  --workload '~/load' \
  --check '[ $(wc -l < log) -ge $(wc -l) ]' \
  "$@"
