# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# Fault tests of a small Raft in lean guests: three bugs, and then their faults against the correct program.
# CI leaves out the third bug, and one way to find the second. With the argument `all`, nothing is left out.
. "$(dirname "$0")/expect.sh"

cc -O1 -static -o kv "$JOURNEYS/kv.c"

# test_kv BUG OPTION...
test_kv() {
    fleetbox fault test --lean --durable --cpus 1 --memory 256 --strict --shrink-runs 0 --repeats 0 --max-plans 0 --interval 300ms --recovery-timeout 2m \
        --setup 'for vm in $FLEETBOX_VMS; do fleetbox cp kv $vm:; done' \
        --start "STORAGE=${STORAGE:-plain} ./kv serve $1" --write "./kv add $1 \$FLEETBOX_VALUE" --read "./kv list $1" "${@:2}"
}

exits 1 test_kv stale-read --scenarios isolate-leader
prints 'a stale read in scenario isolate-leader' 'isolate @leader'
page_shows 'leader of term' 'class="evidence"'
stored=$(sed -n 's/^to test a fix, add: --plan //p' output)
grep -v '^# measured' "$stored" >plan

# finds_lost_writes SCENARIO: a printed scenario runs at once if it is given the measurements of that finding.
finds_lost_writes() {
    { fleetbox fault scenario "$1" && grep '^# measured' "$stored"; } >printed.plan
    exits 1 test_kv no-fsync --plan printed.plan
    prints "lost writes in the given plan, with the finding's measurements"
}

finds_lost_writes cut-after-ack
if [ "${1:-}" = all ]; then
    finds_lost_writes leader-last
    prints '--until others-back'

    STORAGE=drop-tail exits 1 test_kv correct --damage log --scenarios damage-lagging
    prints 'lost writes in scenario damage-lagging' 'the test had' /home/fleetbox/log
fi

end=$(sed -n 's/.* +\([0-9]*\).* isolate .*/\1/p' plan)
cat >>plan <<END
${end}s +2s kill @leader --until writes=5
$((end + 2))s +500ms blackout node-1 node-2
$((end + 2))s +1s power-cut node-3 --until others-back
$((end + 3))s +1s cut-after-ack node-1 node-2 node-3
$((end + 4))s +2s damage @leader log --kind truncate
END
STORAGE=refuse exits 0 test_kv correct --plan plan
prints 'faults: 6' 'damaged: /home/fleetbox/log' 'whenever a majority could communicate'
! grep 'leader changes seen: 0' output || fail 'the faults have missed the leader'
