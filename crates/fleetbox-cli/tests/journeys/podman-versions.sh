# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# Runs a service of 100 layers on the VM image $1, whose podman, mount and AppArmor differ from Debian 12's.
. "$(dirname "$0")/expect.sh"

cat >compose.yaml <<END
services:
  web:
    image: $TEST_ARCHIVES/layers.tar
    command: sh -c 'httpd -p 80 -h /; nc -l -p 81; exit 3'
    security_opt: [no-new-privileges]
    tmpfs: [/scratch]
    healthcheck: {test: "wget -qO- http://web/last", interval: 1s}
END
run_test() { fleetbox test --strict --image "$1" --cpus 1 --compose compose.yaml -- sh -ec "$2"; }

exits 0 run_test "$1" '
    fleetbox container exec web -- sh -ec "grep -x 99 /last; grep NoNewPrivs:.1 /proc/1/status; sleep 99 & kill \$!"
    fleetbox container stop web
    fleetbox container start web
    fleetbox wait web --healthy'
exits 4 run_test "$1" 'fleetbox ssh web ": >/dev/tcp/127.0.0.1/81"; fleetbox wait web --console "container exited"'
prints 'exited with status 3'
