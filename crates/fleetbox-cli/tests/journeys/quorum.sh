# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# Builds quorum.c, and has the functions that run a fault test of it.
. "$(dirname "$0")/expect.sh"

cc -O1 -static -o quorum "$JOURNEYS/quorum.c"

# test_quorum START OPTION...: READ=last tests a register.
test_quorum() {
    fleetbox fault test --strict --shrink-runs 0 --repeats 0 --max-plans 0 --interval 300ms --cpus 1 \
        --start "$1" --write './quorum put $FLEETBOX_VALUE' --read "./quorum ${READ:-all}" "${@:2}"
}

lean() { test_quorum "$@" --lean --durable --memory 256 --setup 'for vm in $FLEETBOX_VMS; do fleetbox cp quorum $vm:; done'; }

# systemd has three reasons to start this service again, and one to end it.
write_units() {
    mkdir -p units
    printf '%s\n' '[Unit]' 'Requires=store@%i.socket' 'After=store@%i.socket' 'Wants=keep@%i.target' \
        '[Service]' Type=notify Restart=always RestartSec=0 WatchdogSec=20 LimitCORE=0 WorkingDirectory=/var/tmp \
        'Environment=FLEETBOX_NUMBER=1 FLEETBOX_ADDRESSES=127.0.0.1' 'ExecStart=/home/fleetbox/quorum serve %i' >units/store@.service
    printf '%s\n' '[Socket]' ListenDatagram=0.0.0.0:7400 >units/store@.socket
    printf '%s\n' '[Unit]' 'Upholds=store@%i.service' >units/keep@.target
}

# under_systemd BUG OPTION...
under_systemd() {
    write_units
    test_quorum "sudo systemctl start store@$1" "${@:2}" --vms one --image debian-12-small --memory 1G --disk-slots 1 \
        --setup 'fleetbox cp quorum one:; fleetbox cp units one:; fleetbox ssh one "sudo cp -r units/* /etc/systemd/system"'
}

plan() { printf '%s\n' "$@" >plan; }
