# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# Fault tests of a small Raft in lean guests: three bugs, and then their faults against the correct program.
. "$(dirname "$0")/expect.sh"

cc -O1 -static -o kv "$JOURNEYS/kv.c"

# test_kv BUG OPTION...: on a busy host, a fork makes this Raft elect again, and would be discarded.
test_kv() {
    fleetbox fault test --lean --durable --cpus 1 --memory 256 --strict --shrink-runs 0 --repeats 0 --max-plans 0 --interval 300ms --recovery-timeout 2m \
        --fresh-servers --setup 'for vm in $FLEETBOX_VMS; do fleetbox cp kv $vm:; done' \
        --start "STORAGE=${STORAGE:-plain} ./kv serve $1" --write "./kv add $1 \$FLEETBOX_VALUE" --read "./kv list $1" "${@:2}"
}

exits 1 test_kv stale-read --scenarios isolate-leader
prints 'a stale read in scenario isolate-leader' 'isolate @leader'
page_shows 'leader of term' 'class="evidence"'
cp "$(sed -n 's/^to test a fix, add: --plan //p' output)" plan

for scenario in blackout cut-after-ack; do
    exits 1 test_kv no-fsync --scenarios $scenario
    prints "lost writes in scenario $scenario"
done

STORAGE=drop-tail exits 1 test_kv correct --damage log --scenarios damage-lagging
prints 'lost writes in scenario damage-lagging' 'the test had' /home/fleetbox/log

end=$(sed -n 's/.* +\([0-9]*\).* isolate .*/\1/p' plan)
cat >>plan <<END
${end}s +2s kill @leader
$((end + 2))s +1s blackout node-1 node-2 node-3
$((end + 3))s +1s cut-after-ack node-1 node-2 node-3
$((end + 4))s +2s damage @leader log --kind truncate
END
STORAGE=refuse exits 0 test_kv correct --plan plan
prints 'faults: 5' 'damaged: /home/fleetbox/log' 'whenever a majority could communicate'
! grep 'leader changes seen: 0' output || fail 'the faults have missed the leader'
