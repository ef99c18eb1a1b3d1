# shellcheck shell=sh
# Runs the script in $1 without address space randomization, if the guest allows that. Its programs then have their
# libraries at the same addresses, so an emulator translates them only once. The script must exit with 0.
script=$1
shift
linux64 -R sh -c "$script" sh "$@" 2>/dev/null || exec sh -c "$script" sh "$@"
