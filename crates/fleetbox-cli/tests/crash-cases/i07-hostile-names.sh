#!/bin/sh
# The lost files have a line break, an escape sequence, markup and invalid UTF-8 in their names. One is a FIFO.
# Verdict: finding
# Expect: "/data/a\nb\u{1b}[2J<script>\\xff" is missing
# Expect: "/data/-f" is missing
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test \
  --workload 'date > "$(printf "a\nb\033[2J<script>\377")"; mkfifo ./-f; ln -s /dev/zero z; mark z' \
  --check 'xargs -r ls' \
  "$@"
