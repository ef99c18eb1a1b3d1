#!/bin/sh
# h07, h08, h09 and h10 in one run.
# Verdict: finding
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --subsets 0 \
  --setup ': > log; mkdir store /var/tmp/app' \
  --workload 'echo new > /var/tmp/app/t; mv /var/tmp/app/t /var/tmp/app/f; echo 1 >> log; echo 1 > store/1; mark 1' \
  --check 'cat > /tmp/marks
[ ! -e /var/tmp/app/f ] || [ -s /var/tmp/app/f ]
mkdir -p /tmp/out; [ ! -s store/1 ] || cp store/1 /tmp/out; while read -r n; do [ -s /tmp/out/$n ]; done < /tmp/marks
[ $(wc -l < log) -ge $(wc -l) ]
{ [ $(wc -l < log) -ge $(wc -l) ]; } < /tmp/marks | tee /tmp/check.log' \
  "$@"
