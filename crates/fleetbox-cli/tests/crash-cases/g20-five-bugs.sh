#!/bin/sh
# g03, g05, g07, g14 and g16 in one run.
# Verdict: finding
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'echo old > r; echo old > f; echo a=1 > log; echo 0 > data; echo 0 > head' \
  --workload 'echo new > t; mv t r; sync .
echo new > f; sync f
printf b= >> log; echo 2 >> log; sync log
echo 1 1<> data; echo 1 1<> head; sync -d data; sync -d head
mkdir d; echo new > d/f; sync d/f; mark d' \
  --check 'set -x; [ -s r ]; [ -s f ]; read -r d < data; read -r h < head; echo "data $d, head $h"; [ $d -ge $h ]; if read -r m; then [ -s d/f ]; fi; ! grep -qvx ".=[0-9]" log' \
  "$@"
