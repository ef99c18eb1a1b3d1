#!/bin/sh
# h08 on a file system that is scanned and not watched, because only one of its directories is mounted.
# Verdict: finding
# Expect: lost mark:  "1"
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 \
  --setup ': > log; sudo sh -ec "mount -t tmpfs none /mnt; mkdir -m 777 /mnt/d; mount --bind /mnt/d /srv; umount /mnt"' \
  --workload 'mark begins; echo 1 >> log; mark 1; sync log; mark synced' \
  --check 'cat log >> /srv/copy; ! grep -qx 1 || [ -s /srv/copy ]' \
  "$@"
