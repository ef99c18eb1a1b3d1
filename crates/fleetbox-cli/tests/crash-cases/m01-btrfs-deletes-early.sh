#!/bin/sh
# A compaction deletes the old segments before it swaps the manifest. btrfs would commit both steps together.
# Verdict: finding
# Expect: model:      eager
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --fs btrfs \
  --setup 'echo a > s1; echo b > s2; echo s1 s2 > manifest' \
  --workload '{ cat s1 s2; echo c; } > s3; sync s3; echo s3 > m; sync m .; rm s1 s2; mv m manifest; sync .; mark c' \
  --check 'v=$(cat $(cat manifest) | tr -d "\n"); [ "$v" = abc ] || [ "$v$(cat "$FLEETBOX_MARKS")" = ab ]' \
  "$@"
