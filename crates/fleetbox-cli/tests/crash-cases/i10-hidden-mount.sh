#!/bin/sh
# The check leaves the disk mounted in a mount namespace that no process is in.
# Verdict: finding
# Expect: lost mark:  "1"
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 \
  --setup ': > log; sudo mount -t tmpfs --make-private none /mnt; sudo touch /mnt/ns' \
  --workload 'mark begins; echo 1 >> log; mark 1; sync log; mark synced' \
  --check 'sudo taskset -c 0 unshare --mount=/mnt/ns true; ! grep -qx 1 || [ -s log ]' \
  "$@"
