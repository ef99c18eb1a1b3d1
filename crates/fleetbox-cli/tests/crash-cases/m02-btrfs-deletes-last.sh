#!/bin/sh
# The correct twin of m01.
# Verdict: pass
# Expect: coverage:   exhaustive
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --fs btrfs \
  --setup 'echo a > s1; echo b > s2; echo s1 s2 > manifest' \
  --workload '{ cat s1 s2; echo c; } > s3; sync s3; echo s3 > m; sync m .; mv m manifest; sync .; rm s1 s2; mark c' \
  --check 'v=$(cat $(cat manifest) | tr -d "\n"); [ "$v" = abc ] || [ "$v$(cat "$FLEETBOX_MARKS")" = ab ]' \
  "$@"
