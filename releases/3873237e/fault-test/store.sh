# shellcheck shell=sh disable=SC2016
# A fault test of a one-member store on the fake backend. Its clients only succeed while its server is running.
#
#   sh store.sh broken|correct OPTION...    the broken store loses its data at each start
if [ "$1" = broken ]; then load=': >data'; else load='touch data'; fi
shift
is_up='grep -q "^State:.[RSD]" /proc/$(cat pid)/status'
FLEETBOX_BUNDLE_DIR=$PWD/pages exec fleetbox fault test --vms 1 --strict --shrink-runs 0 --interval 200ms --operation-timeout 2s -o json \
    --start "$load; echo \$\$ >pid; while echo serving; do sleep 1; done" \
    --write "$is_up; echo \$FLEETBOX_VALUE >>data" --read "$is_up; cat data" "$@"
