# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# Fault tests of the textbook bugs in kv.c that fault-test.sh leaves out. The argument names one of these functions.
. "$(dirname "$0")/expect.sh"

cc -O1 -static -o kv "$JOURNEYS/kv.c"

# test_kv BUG SCENARIOS OPTION...
test_kv() {
    fleetbox fault test --lean --durable --cpus 1 --memory 256 --strict --shrink-runs 0 --repeats 0 --max-plans 0 \
        --setup 'for vm in $FLEETBOX_VMS; do fleetbox cp kv $vm:; done' --start "STORAGE=${STORAGE:-plain} ./kv serve $1" \
        --write "./kv add $1 \$FLEETBOX_VALUE" --read "./kv list $1" --scenarios "${@:2}"
}

replication() {
    exits 1 test_kv early-ack isolate-leader
    prints 'lost writes in scenario isolate-leader'
    exits 1 test_kv one-way deafen-leader
    prints 'an unavailable majority in scenario deafen-leader'
    exits 1 test_kv dup-retry slow-leader
    prints 'a duplicated value in scenario slow-leader'
    exits 0 test_kv correct deafen-leader,slow-leader
}

damaged_log() {
    STORAGE=no-checksum exits 1 test_kv correct damage-leader,damage-lagging --damage log
    prints 'in scenario damage-'
    STORAGE=rejoin exits 0 test_kv correct damage-lagging --damage log
}

compaction() {
    STORAGE=rewrite exits 1 test_kv correct cut-at-flush
    prints 'lost writes in scenario cut-at-flush'
    STORAGE=rename exits 0 test_kv correct cut-at-flush
}

"$@"
