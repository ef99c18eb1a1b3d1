# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# Each kind of damage, and a power cut at a flush, as single faults in one lean guest.
. "$(dirname "$0")/expect.sh"

if [ $# = 0 ]; then
    exec fleetbox test --vms db --lean --durable --cpus 1 --memory 256 --allow-health 'I/O error' \
        --setup 'fleetbox exec db -- sh -ec "seq 9000 >original; for f in bit zero old short bad; do cp original \$f; done; sync"' \
        -- bash "$0" inside
fi

guest() { fleetbox exec db -- sh -ec "$1"; }

guest 'echo 1 >/dev/shm/volatile'
exits 3 fleetbox fault damage db /dev/shm/volatile
prints 'is on tmpfs'
exits 1 fleetbox fault cut-at-flush db --nth 1000 --timeout 1s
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

# The second flush is that of the second block, which is therefore lost.
exits 0 fleetbox fault cut-at-flush db --nth 2 --from-kib 256 --during '
    dd if=/dev/zero of=blocks bs=128k count=4 oflag=sync; sync
    yes | dd of=blocks bs=256k count=2 iflag=fullblock oflag=dsync conv=notrunc'
fleetbox restart db
guest '[ "$(tr -d "\000" <blocks | wc -c)" = 262144 ]'
guest "$damaged"
fleetbox fault disk db --heal
guest 'cmp original bad'

fleetbox snapshot revert db
guest 'for f in bit zero short; do cmp original $f; done'
