#!/bin/sh
# g01, g09, g10, g15 and g18 in one run.
# Verdict: pass
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --setup 'echo old > f; echo old > m; : > log; echo 0 > data; echo 0 > head; yes a | head -c 4096 > d; tr a b < d > ~/b' \
  --workload 'echo new > t; sync t; mv t f; sync .; mark f
python3 -S -c "import mmap; f = open(\"m\", \"r+b\"); m = mmap.mmap(f.fileno(), 0); m[:3] = b\"new\"; m.flush()"; mark m
echo new | dd of=log oflag=append,dsync conv=notrunc status=none; mark log
echo 1 1<> data; sync -d data; echo 1 1<> head; sync -d head; mark head
dd if=$HOME/b of=d bs=4k oflag=direct,dsync conv=notrunc status=none; mark d' \
  --check '[ -s f ]; read -r d < data; read -r h < head; echo "data $d, head $h"; [ $d -ge $h ]; while read -r n; do read -r v < $n; case $v in new | 1 | b) ;; *) exit 1 ;; esac; done' \
  "$@"
