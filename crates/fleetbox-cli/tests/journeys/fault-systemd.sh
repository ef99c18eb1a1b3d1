# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# Fault tests of a systemd service that restarts itself.
. "$(dirname "$0")/quorum.sh"

if [ "${1:-}" = watchdog ]; then
    # A fault lasts twice the operation timeout, so the pause outlasts the watchdog.
    exits 0 under_systemd correct --scenarios kill-leader,pause-leader --operation-timeout 12s --require-all-reads
    prints 'scenarios: kill-leader, pause-leader' 'allowed or explained: 1'
    exit
fi

exits 0 under_systemd correct --scenarios kill-leader --operation-timeout 3s --require-all-reads
prints 'scenarios: kill-leader'

exits 1 under_systemd abort-once --scenarios kill-leader --operation-timeout 3s
prints 'a crash in scenario kill-leader' 'died of signal 6' 'serving '
# The server's output goes on after the fork.
prints 'runs forked from the running cluster: 1' 'Stopped store@abort-once.service'
page_shows 'status=6/ABRT' '[fleetbox: killed]' 'systemctl start store@abort-once' '--plan /'
