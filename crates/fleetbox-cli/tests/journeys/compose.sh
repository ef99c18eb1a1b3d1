# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# pytest with a Compose file. ./check runs it against an SSH host, whose state directory is a restored CI cache.
. "$(dirname "$0")/expect.sh"

cp -r "$JOURNEYS/compose/." "$TEST_ARCHIVES/tools.tar" .
export TOKEN=opensesame
run_test() { python3 -m pytest -p fleetbox.plugin -p no:cacheprovider -q --rootdir . "shop_test.py::$1"; }
golden_count() { fleetbox snapshot ls -o json | grep -c '"kind": "golden"'; }

if [ "${1:-}" = networks ]; then
    exits 0 run_test test_another_network_has_no_access
    prints '1 passed'
    exit
fi

restored=$(golden_count)
exits 0 run_test test_a_partition_heals
[ "$(golden_count)" = "$restored" ] || fail 'the cached golden snapshot was not used'

exits 1 run_test test_a_request_kills_the_service
prints '1 failed' 'the container exited with status 3'
page_shows 'cannot serve 42 items'
