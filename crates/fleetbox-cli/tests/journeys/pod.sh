# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# A lean guest in a Kubernetes pod. A cache from the state directory TEST_STATE saves the full boot.
. "$(dirname "$0")/expect.sh"

export FLEETBOX_HOST='k8s://tests?run=journey' FLEETBOX_BACKEND=qemu
# The first request creates the pod.
fleetbox image ls >/dev/null
pod=$(kubectl -n tests get pods -l fleetbox/run=journey -o name)
trap 'kubectl --context admin -n tests delete "$pod" --wait=false' EXIT
# tar must also read the archive's padding, since `kubectl exec` can hang if its program leaves input unread.
"$JOURNEYS/../../../../scripts/pack-cache" "$TEST_STATE" debian-12-small |
    kubectl -n tests exec -i "$pod" -- sh -c 'tar --ignore-zeros -xC "$FLEETBOX_HOME"'

run_test() { fleetbox test --image debian-12-small --lean --cpus 1 --memory 512 -- fleetbox ssh vm "$1"; }
exits 0 run_test 'echo "$(hostname) runs $(cat /proc/1/comm)"'
prints 'vm runs sh'

exits 4 run_test 'echo "<2>kernel BUG at driver.c:$((6 * 7))!" | sudo dd of=/dev/kmsg'
page_shows 'driver.c:42'
