# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# Fault tests whose right verdict needs a witness. The argument names one of these functions.
. "$(dirname "$0")/quorum.sh"

NETWORK_AND_SERVER=('0s +2s cut node-1 node-2' '2s +2s partition node-1 / node-2' '4s +2s isolate node-2' '4s +2s clock node-1 --by=-1h'
    '6s +5s link node-1 --latency 900ms' '11s +5s slow-flush node-1 --by 800ms' '16s +3s pause node-2' '16s +3s kill node-1'
    '19s +2s pause-process node-1')
POWER=('21s +1s power-cut node-1' '21s +1s torn-cut node-2 --seed 1' '22s +1s blackout node-1 node-2' '23s +1s cut-after-ack node-1'
    '24s +1s cut-at-flush node-2 --nth 1')

# are_missed OPTION...: every fault of the plan is left out, and the test must name each one.
are_missed() {
    TEST_INERT_FAULTS=1 exits 5 lean './quorum serve correct' --plan plan "$@"
    while read -r _ _ kind _; do
        grep -q "\`$kind .*\` had no effect" output || fail "nobody has missed the $kind"
    done <plan
}

# CI's case.
two_faults_that_do_nothing() {
    plan '0s +3s kill node-1' '3s +1s power-cut node-1'
    are_missed --vms 1
}

faults_that_do_nothing() {
    plan "${NETWORK_AND_SERVER[@]}" "${POWER[@]}" '25s +1s damage node-1 entries --kind truncate'
    are_missed
}

faults_that_work() {
    plan "${NETWORK_AND_SERVER[@]}" "${POWER[@]}"
    exits 0 lean './quorum serve correct' --plan plan
    prints 'faults: 14'
}

lost_member() {
    exits 1 lean './quorum serve gateway,stays-out' --scenarios isolate-leader --recovery-timeout 20s --fresh-servers
    prints 'node-1 had to take part' 'control: a bare majority' 'node-2 leads'
    page_shows 'class="leader"'
}

# CI's case. The broken store forgets its value when it is restarted.
single_register() {
    local options=(--vms 1 --register --fresh-servers --scenarios kill-leader)
    READ=last exits 1 lean 'rm -f entries; ./quorum serve correct' "${options[@]}"
    prints 'linearizability violation'
    READ=last exits 0 lean './quorum serve correct' "${options[@]}"
    prints 'scenarios: kill-leader'
}

register() {
    local options=(--register --fresh-servers --recovery-timeout 20s --leader '[ $FLEETBOX_NUMBER = 1 ]')
    READ=last exits 1 lean './quorum serve wall-clock' "${options[@]}" --scenarios clock-back
    prints 'linearizability violation in scenario clock-back'
    # The correct store gets the same faults, and then those of `pause-isolated` in the same run.
    grep -v '^# measured' "$(sed -n 's/^to test a fix, add: --plan //p' output)" >plan
    end=$(sed -n 's/.* +\([0-9]*\).* clock .*/\1/p' plan)
    printf '%s\n' "$((end + 1))s +6s isolate @leader" "$((end + 1))s +4s pause @leader" >>plan
    READ=last exits 0 lean './quorum serve correct' "${options[@]}" --plan plan
    prints 'faults: 4'
}

correct_register() {
    READ=last exits 0 lean './quorum serve correct' --register --leader '[ $FLEETBOX_NUMBER = 1 ]' --scenarios clock-back,pause-isolated
    prints 'none of the 4 fault plans failed' 'a lease with less than'
}

exits_of_servers() {
    plan '0s +1s kill node-1'
    exits 1 lean './quorum serve abort-once & sleep 9999 & wait' --vms 1 --plan plan
    prints 'died of signal 6'
    exits 0 lean './quorum serve abort-once' --vms 1 --plan plan --allow-exit 134
    prints 'allowed or explained: 1'
}

hidden_exits() {
    plan '0s +1s kill node-1'
    # This one daemonizes twice, ignores SIGTERM, and only serves once it is ready.
    exits 0 lean 'trap "" TERM; (setsid sh -c "sleep 3; touch ready; ./quorum serve abort-once &" &)' --vms 1 --plan plan \
        --ready 'test -e ready' --allow-exit 134
    prints 'allowed or explained: 1'
    # On each restart, something sends the server this signal.
    signal() { echo "[ ! -e entries ] || (sleep 2; pkill -$1 -f '^./quorum serve'; sleep 9999) &"; }
    exits 1 lean "$(signal PIPE) ./quorum serve correct &" --vms 1 --plan plan
    prints 'died of signal 13'
    exits 1 lean "$(signal KILL) while :; do ./quorum serve correct || :; done" --vms 1 --plan plan
    prints 'died of signal 9'
    plan '0s +1s kill node-3'
    exits 1 lean "$(signal TERM) ./quorum serve gateway & wait" --plan plan --availability healed
    prints 'the server on node-3 has exited'
}

# As on a busy host, the agent does not run while the service starts and aborts.
exit_between_scans() {
    mkdir -p units/store@.service.d
    printf '%s\n' '[Service]' \
        'ExecStartPre=-sh -c "if [ -s entries ] && [ ! -e aborted ]; then pkill -STOP python3; else pkill -CONT python3; fi"' \
        >units/store@.service.d/stall.conf
    exits 1 under_systemd abort-once --scenarios kill-leader --operation-timeout 3s
    prints 'a crash in scenario kill-leader' 'died of signal 6;'
}

partial_returns() {
    plan '0s +1s kill node-1'
    exits 1 lean './quorum serve worker-exits' --vms 1 --plan plan
    prints 'exited with code 1'
    exits 1 lean './quorum serve read-only' --plan plan --recovery-timeout 15s
    prints 'on node-1, which accepted writes before'
    exits 1 lean './quorum serve ignores-third' --plan plan --recovery-timeout 15s --availability majority
    prints 'node-1 or node-3 had to take part'
}

undone_faults() {
    plan '0s +4s kill node-1'
    READ='all || { [ ! -s entries ] || setsid -f ./quorum serve correct >/dev/null 2>&1; false; }' \
        exits 5 lean './quorum serve correct' --vms 1 --plan plan
    prints 'has started the killed server again'
    plan '0s +4s clock node-1 --by=-1h'
    exits 5 lean './quorum serve correct & began=$(date +%s)
        while sleep 1; do [ "$(date +%s)" -ge $began ] || sudo date -s "+1 hour"; done' --vms 1 --plan plan
    prints 'had no effect: the clock'
}

standards() {
    exits 0 lean './quorum serve gateway,no-takeover' --scenarios isolate-leader --recovery-timeout 15s
    prints '--availability majority requires them' '--require-all-reads requires them'
    exits 1 lean './quorum serve gateway,no-takeover,keeps-leading,sloppy' --scenarios isolate-leader --recovery-timeout 15s \
        --availability majority --allow-stale
    prints 'although a majority could communicate, except by a member outside it'
    exits 2 lean './quorum serve gateway' --require-all-reads --recovery-timeout 15s
    prints 'reads still fail'
}

sizes() {
    exits 0 lean './quorum serve gateway' --vms 5 --scenarios minority --availability majority
    exits 0 lean './quorum serve gateway' --vms 3 --members node-1,node-2 --scenarios isolate-leader --recovery-timeout 15s
    # Two of these five are no part of the quorum, so not every three can write.
    plan '0s +2s isolate node-4' '0s +2s isolate node-5'
    exits 0 lean '[ $FLEETBOX_NUMBER -lt 4 ] || exec sleep 9999; FLEETBOX_ADDRESSES=${FLEETBOX_ADDRESSES% * *} ./quorum serve gateway' \
        --vms 5 --plan plan --recovery-timeout 15s
    prints 'a bare majority cannot write even without'
}

large_server() {
    plan '0s +1ms kill node-1'
    exits 0 test_quorum 'exec 9>lock; flock -n 9; python3 -c "import os; held = bytes(range(256)) * (8 << 20); os.system(\"./quorum serve correct\")"' \
        --vms 1 --lean --memory 2560 --plan plan --setup 'fleetbox cp quorum node-1:'
}

# with_lease OPTION...
with_lease() {
    fleetbox fault test --backend qemu --lean --cpus 1 --memory 256 --shrink-runs 0 --repeats 0 \
        --setup 'for vm in $FLEETBOX_VMS; do fleetbox cp kv $vm:; done' \
        --start 'STORAGE=plain ./kv serve clock-lease' --write './kv add clock-lease $FLEETBOX_VALUE' "$@"
}

lease_across_a_pause() {
    cc -O1 -static -o kv "$JOURNEYS/kv.c"
    exits 1 with_lease --max-plans 0 --scenarios pause-isolated --read './kv list clock-lease'
    prints 'a stale read in scenario pause-isolated'
    # This client takes longer to start than the lease lasts, so the pass must not speak for leases.
    plan '0s +9s isolate @leader' '0s +6s pause @leader'
    exits 0 with_lease --plan plan --fresh-servers --read 'sleep 1.1; ./kv list clock-lease'
    prints 'a lease with less than'
}

# in_container SCENARIOS OPTION...
in_container() {
    fleetbox fault test --strict --shrink-runs 0 --repeats 0 --max-plans 0 --interval 300ms --cpus 1 --image debian-12-small \
        --disk-slots 1 --compose compose.yaml --setup "${SETUP:-fleetbox cp quorum store:}" \
        --write 'in-container /quorum put $FLEETBOX_VALUE' --read "in-container /quorum ${READ:-all}" --scenarios "$@"
}

# write_compose COMMAND
write_compose() {
    cat >compose.yaml <<END
services:
  store:
    image: $TEST_ARCHIVES/tools.tar
    command: sh -c '$1 & wait \$\$!'
    restart: always
    environment: {FLEETBOX_NUMBER: 1, FLEETBOX_ADDRESSES: 127.0.0.1}
    volumes: ["./quorum:/quorum:ro"]
END
}

# compose SCENARIOS RUNS
compose() {
    write_compose '/quorum serve abort-once'
    same_machine='fleetbox ssh store "cmp first-id /etc/machine-id && logger mark && sudo journalctl --sync && sudo journalctl -qb -g ^mark"'
    # A client must see what it would see under `podman exec`. The file `aborted` turns the bug off, so one setup serves both tests.
    exits 0 in_container "$1" --check "$same_machine" --preload-command '
        in-container sh -c ": >aborted"
        cp /etc/machine-id first-id; sync
        look="cat; id -u; id -G; pwd; umask; env | sort | grep -v ^FLEETBOX_COMMAND; grep ^Cap /proc/self/status; cat /proc/1/comm; exit 7"
        [ "$(type -t in-container)" = function ]
        diff <(echo input | in-container sh -c "$look" || echo $?) <(echo input | command in-container sh -c "$look" || echo $?)'
    prints "runs forked from the running cluster: $2"
    exits 1 in_container kill-leader --fresh-servers
    prints 'died of signal 6'
}

# podman is as slow as on a busy host, where it takes longer than a recovery may.
slow_container() {
    printf '%s\n' '#!/bin/sh' 'case $* in *" run "*) sleep 90 ;; esac' 'exec /usr/bin/podman "$@"' >podman
    SETUP='fleetbox cp podman store: && fleetbox ssh store sudo install podman /usr/local/bin'
    write_compose '/quorum serve correct'
    exits 0 in_container kill-leader --fresh-servers
    write_compose 'rm -f entries; /quorum serve correct'
    READ=last exits 1 in_container kill-leader --fresh-servers --register
    prints 'linearizability violation'
}

"$@"
