#!/bin/sh
# The same three updates, done correctly.
# Verdict: pass
# Expect: no crash state failed
# shellcheck disable=SC2016
exec "${FLEETBOX:-fleetbox}" crash test --models lazy,eager --subsets 0 --all-findings \
  --setup 'mkdir a; echo old | tee a/f b c' \
  --workload 'echo new > a/t; sync a/t; mv a/t a/f; sync a; mark renamed
    echo new > t; sync t; mv t b
    echo new >> c; sync c; mark appended' \
  --check 'bad=0
    fail() { echo "$1"; bad=1; }
    has() { grep -qx "$1" "$FLEETBOX_MARKS"; }
    ! has renamed || [ "$(cat a/f)" = new ] || fail "the rename is lost"
    [ -s b ] || fail "the settings are empty"
    ! has appended || grep -qx new c || fail "the append is lost"
    exit $bad' \
  "$@"
