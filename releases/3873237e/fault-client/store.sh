# shellcheck shell=sh disable=SC2016
# A fault test of a one-member store on the fake backend, with a long-lived client, a preload and a step.
#
#   sh store.sh broken|correct OPTION...    a set, which the broken store's step empties
#   sh store.sh register OPTION...          a correct register with compare-and-set
compact='cp data copy'
values='cat data'
kind=$1
shift
case $kind in
broken) compact=': >data' ;;
register) values='tail -n 1 data' ;;
esac
if [ "$kind" = register ]; then
    set -- --client-cas "$@"
else
    set -- --preload 5 --preload-command 'seq 3 >>data; echo stored 3' "$@"
fi

# The store's server only has to be running. The lock makes a comparison and its write one operation.
client='exec 3>lock
while read -r id request first second; do
    flock 3
    if ! grep -qs "^State:.[RSD]" /proc/$(cat pid)/status; then
        if [ $request = read ]; then echo $id fail; else echo $id unknown the server is down; fi
    elif [ $request = read ]; then
        echo $id ok $('$values')
    elif [ $request = write ]; then
        echo $first >>data; echo $id ok
    elif [ $request = cas ] && [ "$(tail -n 1 data)" = $first ]; then
        echo $second >>data; echo $id ok
    else
        echo $id fail
    fi
    flock -u 3
done'
FLEETBOX_BUNDLE_DIR=$PWD/pages exec fleetbox fault test --vms 1 --strict --shrink-runs 0 --interval 200ms --operation-timeout 2s -o json \
    --start 'touch data; echo $$ >pid; while echo serving; do sleep 1; done' \
    --client "$client" --step "compact=$compact" "$@"
