# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# Each kind of damage, and a power cut at a flush, as single faults in one lean guest.
. "$(dirname "$0")/expect.sh"

if [ $# = 0 ]; then
    exec fleetbox test --vms db --lean --add-disk raw:16M,durable --cpus 1 --memory 256 --allow-health 'I/O error' \
        --setup 'fleetbox exec db -- sh -ec "seq 9000 >original; for f in bit zero old short bad; do cp original \$f; done; sync"' \
        -- bash "$0" inside
fi

guest() { fleetbox exec db -- sh -ec "$1"; }

guest 'echo 1 >/dev/shm/volatile'
exits 3 fleetbox fault damage db /dev/shm/volatile
prints 'is on tmpfs'
exits 4 fleetbox fault cut-at-flush db --nth 1000 --timeout 1s
prints 'so the power was not cut'

exits 0 fleetbox fault damage db 'bi?'
prints 'flipped a bit at byte'
exits 0 fleetbox fault damage db zero --kind zero-block
exits 0 fleetbox fault damage db old --kind old-block --after 'echo 9 | dd of=old conv=notrunc,fsync'
exits 0 fleetbox fault damage db short --kind truncate
exits 0 fleetbox fault damage db bad --kind read-error
damaged='[ "$(cmp -l original bit | wc -l)" = 1 ]; [ "$(cmp -l original zero | wc -l)" = 4096 ]; cmp original old
    cmp original short 2>&1 | grep EOF; cat bad 2>&1 >/dev/null | grep "Input/output error"'
guest "$damaged"

# Only this disk is durable, and it has no file system that could add flushes. The cut loses the third block.
raw=/dev/disk/by-id/virtio-raw
exits 0 fleetbox fault cut-at-flush db --nth 3 --during "sudo dd if=original of=$raw bs=4k count=5 oflag=dsync"
fleetbox restart db
exits 1 guest "sudo cmp original $raw"
prints ' 8193,'
guest "$damaged"
fleetbox fault disk db --heal
guest 'cmp original bad'

fleetbox snapshot revert db
guest 'for f in bit zero short; do cmp original $f; done'
