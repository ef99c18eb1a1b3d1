#!/bin/sh
# An O_TMPFILE is synced, linked and renamed into place. Linux 6.1 does not log a btrfs file without a name.
# Verdict: finding
# Expect: "/data/f" was written as an O_TMPFILE
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --fs btrfs \
  --setup 'echo old > f' \
  --workload 'python3 -IS -c "
import os
directory = os.open(\".\", os.O_RDONLY)
file = os.open(\".\", os.O_TMPFILE | os.O_WRONLY, 0o644)
os.write(file, b\"new\\n\")
os.fsync(file)
os.link(f\"/proc/self/fd/{file}\", \"t\", dst_dir_fd=directory)
os.rename(\"t\", \"f\")
os.fsync(directory)"; mark saved' \
  --check 'read -r m || :; v=$(cat f); [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
