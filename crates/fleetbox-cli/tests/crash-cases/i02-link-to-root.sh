#!/bin/sh
# The mount point is a symbolic link to /.
# Verdict: refused
# Expect: cannot use /top as the mount point
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --mount-point /top \
  --prepare 'sudo ln -s / /top' \
  --workload 'true' \
  --check 'true' \
  "$@"
