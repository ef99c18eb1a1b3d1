# shellcheck shell=bash source-path=SCRIPTDIR
# One container with awkward habits: tar warns 100,000 times about its image, whose last layer lacks its padding,
# and it seems healthy before it has started.
. "$(dirname "$0")/expect.sh"

name=awkward$$x
trap 'fleetbox rm -f $name' EXIT
options=(--image debian-12-small --cpus 1 --memory 1G --disk-slots 1 --container "$TEST_ARCHIVES/awkward.tar")
up() { fleetbox up $name "${options[@]}" --volume ./app.conf:/app.conf:ro "$@"; }

echo old >app.conf
exits 0 up
exits 0 fleetbox container exec $name test -e /tmp/initialized
exits 0 fleetbox container exec $name grep -x unpadded /last

# In a crash check, a program that does not read its input leaves the marks to the loop, and one that does gets them.
# shellcheck disable=SC2016
exits 0 fleetbox exec -e FLEETBOX_MARKS=marks $name -- sh -ec \
    'seq 3 | { read -r a; in-container true; read -r b; echo "got $a $b $(in-container cat)"; }'
prints 'got 1 2 3'

exits 0 up
if grep app.conf output; then fail 'an unchanged file is reported'; fi
echo new >app.conf
exits 0 up
prints 'app.conf has changed'
# A failed start does not remove a VM that was there before.
exits 1 up --container-env A=b
exits 0 fleetbox exec $name true

# CI leaves this out, because it waits for a minute.
if [ "${1:-}" = all ]; then
    # This service never starts its SSH server, and the VM's must not answer for it.
    exits 255 fleetbox test "${options[@]}" --container-timeout 1m --health-cmd 'echo | nc 127.0.0.1 22 | grep SSH' -- true
    prints 'health check ended' 'Connection refused'
fi
