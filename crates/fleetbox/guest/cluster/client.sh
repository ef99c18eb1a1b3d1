# shellcheck shell=sh disable=SC2034
# Runs a command for each line of input, and writes its exit code to descriptor 3. Forking this shell takes much less time
# than starting another. The commands are in variables, because a user's `pgrep -f` would find them among the arguments.
export FLEETBOX_VALUE FLEETBOX_EXPECTED
while read -r _name FLEETBOX_VALUE FLEETBOX_EXPECTED; do
    eval "_command=\$_fleetbox_$_name"
    (set -e; eval "${_command:?}") </dev/null 3>&-
    echo $? >&3
done
