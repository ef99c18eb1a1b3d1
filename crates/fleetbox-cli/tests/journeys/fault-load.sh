# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# Fault tests with a long-lived client, preloaded forks and steps. The argument names one of these functions.
. "$(dirname "$0")/expect.sh"

cc -O1 -static -o aged "$JOURNEYS/aged.c"
CLIENT='./aged client'
COMPACT='compact=echo 1 compact | ./aged client'
REPLACE='replace=echo 1 replace 2 | ./aged client'

# test_aged BUG OPTION...
test_aged() {
    fleetbox fault test --backend qemu --lean --durable --cpus 1 --memory 256 --strict --shrink-runs 0 --repeats 0 --max-plans 0 \
        --setup 'for vm in $FLEETBOX_VMS; do fleetbox cp aged $vm:; done' --start "./aged serve $1" --client "$CLIENT" \
        --leader '[ $FLEETBOX_NUMBER = 1 ]' --allow-stale --availability healed --recovery-timeout 15s "${@:2}"
}

# Some databases end themselves if their wall clock jumps.
AFRAID_OF_JUMPS='& lead() { read -rd . up </proc/uptime; lead=$((EPOCHSECONDS - up)); }; lead; first=$lead
    while sleep 1; do lead; [ $((lead - first)) -lt 15 ] || exit 3; done'

# CI's case: a long-lived client, preloaded forks, a step and parallel runs.
client_and_step() {
    local options=(--vms 1 --preload 1100 --interval 100ms --step "$REPLACE")
    exits 1 test_aged skipped-record "${options[@]}" --scenarios step-rolling
    prints 'lost writes' 'runs forked from the running cluster: 1'
    page_shows 'step replace has succeeded'
    exits 0 test_aged correct "${options[@]}" --jobs 2 --scenarios step-rolling,slow-disk
    prints 'none of the 2 fault plans failed' 'runs forked from the running cluster: 2'
}

# Each scenario finds a bug of its own, and passes the correct store. They get as few members as they need.
one_member() {
    local options=(--vms 1 --interval 300ms --fresh-servers)
    exits 1 test_aged unsaved-recovery "${options[@]}" --scenarios repeated-kills
    prints 'in scenario repeated-kills' 'a gap in the log'
    exits 1 test_aged unsaved-recovery "${options[@]}" --scenarios kill-leader
    prints 'to check what it has stored' 'a gap in the log'
    exits 1 test_aged stale-lock "${options[@]}" --scenarios kill-in-recovery
    prints 'in scenario kill-in-recovery' 'lock: File exists'
    exits 1 test_aged watchdog "${options[@]}" --scenarios slow-disk
    prints 'in scenario slow-disk' 'signal 14'
    exits 0 test_aged correct "${options[@]}" --jobs 3 --scenarios repeated-kills,kill-in-recovery,slow-disk
    prints 'none of the 3 fault plans failed' 'restarted again after catching up: 2'

    exits 1 test_aged "correct $(after_fork 'kill -ABRT $!')" --vms 1 --interval 300ms --scenarios kill-leader
    prints 'a crash in the run without faults' 'died of signal 6'
}

two_members() {
    exits 1 test_aged skipped-packet --vms 2 --interval 100ms --fresh-servers --scenarios packet-loss
    prints 'lost writes in scenario packet-loss'
    exits 1 test_aged stale-progress --vms 2 --interval 300ms --step "$REPLACE" --scenarios step-partition \
        --preload-command 'seq -f "1 write %g" 500 | ./aged client >/dev/null'
    prints 'lost writes in scenario step-partition' 'the final read lacks 1, 2, 3,'
    exits 0 test_aged "correct $AFRAID_OF_JUMPS" --vms 2 --preload 1100 --interval 300ms --step "$REPLACE" --jobs 3 \
        --scenarios lagging-follower,step-rolling,packet-loss,step-partition
    prints 'none of the 5 fault plans failed' 'writes preloaded: 1' 'runs forked from the running cluster: 5' \
        'lagging-follower, a follower that falls more than'
}

# The clients are as slow as on a busy host, where the planned outage is too short for a snapshot transfer.
snapshot_transfer() {
    CLIENT='SLOW=1 ./aged client'
    exits 1 test_aged short-snapshot --step "$COMPACT" --scenarios lagging-follower
    prints 'lost writes in scenario lagging-follower'
}

# The plan is from a test that measured a faster failover than this one does.
replayed_snapshot_transfer() {
    CLIENT='SLOW=1 ./aged client'
    printf '%s\n' '0s +20s kill @follower-1' '8s +1s run @leader compact' >plan
    exits 1 test_aged short-snapshot --step "$COMPACT" --plan plan
    prints 'lost writes'
}

load_scenarios() {
    exits 0 test_aged correct --preload 3000 --step "$REPLACE" --jobs 2 \
        --scenarios lagging-follower,repeated-kills,kill-in-recovery,slow-disk,packet-loss,step-partition,step-rolling
    prints 'min left'
}

# The fork is at least as far in the past as the 15 seconds that were spent on waiting for a failover.
clocks_after_a_boot() {
    echo '0s +1s power-cut node-3' >plan
    exits 0 test_aged "correct $AFRAID_OF_JUMPS" --interval 100ms --plan plan --check '
        before=$(fleetbox ssh node-1 date +%s) booted=$(fleetbox ssh node-3 date +%s) after=$(fleetbox ssh node-1 date +%s)
        [ $booted -ge $((before - 2)) ] && [ $booted -le $((after + 2)) ]'
    prints 'runs forked from the running cluster: 1'
}

# after_fork COMMAND: the end of a start command. It notices a fork by its new host key.
after_fork() {
    echo '& key=/etc/ssh/ssh_host_ed25519_key.pub; read -r first <$key
        while sleep 0.2; do read -r now <$key; [ "$now" = "$first" ] || '"$1; done"
}

afraid_of_forks() {
    echo '0s +1s isolate node-3' >plan
    exits 0 test_aged "correct $(after_fork 'exit 3')" --interval 100ms --plan plan
    prints 'forking has disturbed the cluster' 'exited with code 3' 'not tested: a fork that was discarded'
}

"$1"
