# shellcheck shell=sh
# Calls `look` again after each pause in the first argument. `look` ends the script when it has an answer. Exit codes: 0
# the condition holds, 1 it can no longer come true, 2 not yet.
pauses=$1
shift
for pause in $pauses; do
    look "$@"
    sleep "$pause"
done
exit 2
