# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# A fault search on the userspace switch, in lean guests with another kernel than the image has. TEST_KERNEL is a
# directory with the files of that kernel's package.
. "$(dirname "$0")/expect.sh"

release=$(ls "$TEST_KERNEL/usr/lib/modules")
if [ $# = 0 ]; then
    FLEETBOX_NETWORK=switch exec fleetbox test --vms primary,replica --lean --cpus 1 --memory 512 \
        --kernel "$TEST_KERNEL/boot/vmlinuz-$release" --modules "$TEST_KERNEL/usr/lib/modules/$release" \
        -- bash "$0" inside
fi

exits 0 fleetbox ssh primary 'sudo modprobe dummy && echo "$(uname -r) runs $(cat /proc/1/comm)"'
prints "$release runs sh"
exits 255 fleetbox net run primary true
prints 'userspace switch'
fleetbox cp "$JOURNEYS/replica.py" replica:
fleetbox ssh replica 'python3 replica.py </dev/null >log 2>&1'

# search WAIT: the primary sends each operation to the replica, and acknowledges it if WAIT succeeds.
search() {
    WRITE="exec 3<>/dev/udp/$FLEETBOX_VM_REPLICA_ADDRESS/7000; echo \$0 >&3; $1" \
        fleetbox fault search primary --seed 1 --kinds partition --over 15s --mean-gap 1s --mean-length 1m \
        --max-plans 1 --shrink-runs 0 --repeats 0 --ready 'bash -c :' \
        --workload 'fleetbox exec primary -- bash -ec "$WRITE" "$FLEETBOX_OPERATION" || { echo not acknowledged; false; }' \
        --check 'fleetbox exec replica cat log >stored; ! grep -vxFf stored "$FLEETBOX_ACKNOWLEDGED"'
}

# The broken primary gives up waiting for the replica, and acknowledges the operation all the same.
exits 1 search 'read -r -n 1 -t 3 <&3 || true'
prints partition 'the check exited with code 1'

exits 0 search 'read -r -n 1 -t 3 <&3'
prints 'not acknowledged'
! grep -E 'cannot detect|were paused|no longer listens' output || fail 'a control has failed'
