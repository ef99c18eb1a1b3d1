#!/bin/sh
# A new file is synced, and its directory is not. POSIX allows losing it, but ext4, XFS and btrfs never do.
# Verdict: out of reach
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --workload 'mkdir d; echo new > d/f; sync d/f; mark saved' \
  --check '! read -r m || [ "$(cat d/f)" = new ]' \
  "$@"
