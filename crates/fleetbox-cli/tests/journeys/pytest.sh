# shellcheck shell=bash source-path=SCRIPTDIR
# pytest and testinfra on a shared VM, whose setup reads a file that nothing declares.
. "$(dirname "$0")/expect.sh"

cp "$JOURNEYS/widget_test.py" .
export ANSIBLE_TIMEOUT=120 ANSIBLE_PIPELINING=1 ANSIBLE_PYTHON_INTERPRETER=/usr/bin/python3
run_tests() {
    python3 -m pytest -p fleetbox.plugin -p no:cacheprovider -q --rootdir . --fleetbox-strict widget_test.py -k "$1"
}

echo 'exit 0' >stop.sh
exits 0 run_tests 'not power_cut'
prints '4 passed'

# The service now fails when it is stopped. With a stale setup, both tests would pass.
echo 'exit 1' >stop.sh
exits 1 run_tests 'teardown or power_cut'
prints 'because stop.sh changed' 'ERROR at teardown of test_teardown' 'first.service' '1 failed, 1 passed, 3 deselected, 1 error'
page_shows second.service
