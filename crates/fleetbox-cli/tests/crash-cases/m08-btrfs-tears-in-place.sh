#!/bin/sh
# A database relies on copy-on-write for its 8 KiB pages, but the attribute C turns that off.
# Verdict: finding
# Expect: only part of the writes to "/data/db" reached the disk
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --fs btrfs \
  --setup ': > db; chattr +C db; yes old | head -c 8192 >> db' \
  --workload 'yes new | dd of=db bs=8192 count=1 iflag=fullblock conv=notrunc,fsync status=none; mark new' \
  --check 'read -r m || :; v=$(uniq db); [ "$v" = new ] || [ "$v$m" = old ]' \
  "$@"
