#!/bin/sh
# The lazy model has a finding. The eager model, which mounts with `sync`, then ends the test with an error.
# Verdict: finding
# Expect: lost 1
# Expect: an error ended the test
# Expect: the guest kernel is not healthy after the workload
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy,eager --subsets 0 --all-findings \
  --setup 'echo first > log' \
  --workload 'echo 1 >> log; mark 1; sync log
    findmnt -no OPTIONS -T . | grep -qw sync || exit 0
    echo "<2>BUG: unable to handle page fault" | sudo tee /dev/kmsg
    exit 1' \
  --check 'while read -r m; do grep -qx "$m" log || { echo "lost $m"; exit 1; }; done' \
  "$@"
