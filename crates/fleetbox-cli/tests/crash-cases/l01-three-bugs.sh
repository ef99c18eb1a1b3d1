#!/bin/sh
# Three bugs in one workload. Each is repaired before the next, and the first must not hide the others.
# Verdict: finding
# Expect: finding 3 of 3
# Expect: the rename is lost
# Expect: the settings are empty
# Expect: the append is lost
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy,eager --subsets 0 --all-findings \
  --setup 'mkdir a; echo old | tee a/f b c' \
  --workload 'echo new > a/t; sync a/t; mv a/t a/f; mark renamed; sync a
    echo new > b; sync b
    echo new >> c; mark appended; sync c' \
  --check 'bad=0
    fail() { echo "$1"; bad=1; }
    has() { grep -qx "$1" "$FLEETBOX_MARKS"; }
    ! has renamed || [ "$(cat a/f)" = new ] || fail "the rename is lost"
    [ -s b ] || fail "the settings are empty"
    ! has appended || grep -qx new c || fail "the append is lost"
    exit $bad' \
  "$@"
