#!/bin/sh
# The store only rebuilds its unsynced index after a reboot. Like podman, it also keeps the boot ID in /run, and refuses to
# work if that is outdated. A /proc of the check's own has the old ID, which the report must say.
# Verdict: pass
# Expect: not tested: a new boot ID for a program with a /proc of its own, as in a container;
# Expect: not tested: the loss of the setup's files in memory, such as "/run/libpod/alive"
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy --subsets 0 \
  --setup ': > log; : > index; sudo mkdir /run/libpod
    cat /proc/sys/kernel/random/boot_id | sudo tee /run/libpod/alive > boot' \
  --workload 'echo 1 >> log; sync log; echo 1 >> index; mark 1' \
  --check 'id=/proc/sys/kernel/random/boot_id
    grep -qf /run/libpod/alive $id
    unshare --user --map-root-user --pid --fork --mount-proc cat $id
    grep -qf boot $id || cp log index
    [ ! -s "$FLEETBOX_MARKS" ] || grep -qx 1 index' \
  "$@"
