#!/bin/sh
# The workload works only in its first run, because a fork has another host key.
# Verdict: warning
# Expect: the eager model is not covered
# Expect: already ran
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy,eager --subsets 0 \
  --setup ': > log; sudo cp /etc/ssh/ssh_host_ed25519_key.pub key' \
  --workload 'sudo cmp key /etc/ssh/ssh_host_ed25519_key.pub || { echo already ran; false; }; echo 1 >> log; sync log; mark 1' \
  --check '[ $(wc -l < log) -ge $(wc -l) ]' \
  "$@"
