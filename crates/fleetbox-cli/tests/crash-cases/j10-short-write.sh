#!/bin/sh
# The program gives up after a short write, so no system call fails with ENOSPC. The fault was reached all the same.
# Verdict: pass
# Expect: faults:     full
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 --io-errors full \
  --workload 'perl -e "exit(syswrite(STDOUT, 1 x 12288) != 12288)" > f; sync f .; mark f' \
  --check 'xargs -r ls' \
  "$@"
