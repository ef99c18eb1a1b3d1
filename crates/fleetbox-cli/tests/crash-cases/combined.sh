#!/bin/sh
# g05 at a chosen mount point that has files, with `mark` under sudo and flock. The check leaves a bind mount and a copy
# of the file, either of which would hide the bug from the next check.
# Verdict: finding
# Expect: "/var/lib/app/f" was truncated and rewritten in place
# Expect: "/var/lib/app/f" is empty
# Expect: between:    the mark "begins" and the mark "saved"
# Expect: model:      eager
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --strict --mount-point /var/lib/app \
  --prepare 'sudo install -d -o $(id -u) /var/lib/app; echo old > /var/lib/app/f' \
  --workload 'echo mark begins; ( flock 9; echo new > f; sync f; sudo mark saved ) 9> /tmp/app.lock' \
  --check 'sudo mount --bind . /mnt; [ ! -s /mnt/f ] || cp /mnt/f /tmp/copy
grep -qx new /tmp/copy || { grep -qx old /tmp/copy && ! grep -q saved "$FLEETBOX_MARKS"; }' \
  "$@"
