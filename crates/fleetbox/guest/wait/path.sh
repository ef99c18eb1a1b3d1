# shellcheck shell=sh
# Applies the operator of test(1) in $1 to the path in $2.
look() { if test "$1" "$2"; then exit 0; fi; }
trap 'echo the path does not exist' EXIT
