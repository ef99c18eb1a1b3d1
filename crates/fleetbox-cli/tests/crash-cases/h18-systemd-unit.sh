#!/bin/sh
# h00 as a unit of systemd with its state in /var/lib, which is a link to /data.
# Verdict: finding
# Expect: lost mark:  "1"
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --subsets 0 \
  --setup 'sudo ln -s /data /var/lib/app; : > log' \
  --workload 'sudo systemd-run -q --wait -p PrivateTmp=yes sh -c "echo 1 >> /var/lib/app/log"; mark 1' \
  --check 'sudo systemd-run -q -u app -p PrivateTmp=yes -p WorkingDirectory=/var/lib/app sleep 1000; [ $(wc -l < log) -ge $(wc -l) ]' \
  "$@"
