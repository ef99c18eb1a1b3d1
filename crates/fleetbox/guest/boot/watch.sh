# shellcheck shell=sh
# Runs the rest of cloud-init's script, and tells each command that fails. cloud-init reports only the last one.
# shellcheck disable=SC2317 # eval calls it.
fleetbox_ran() {
    set -- $? "$1"
    [ "$1" = 0 ] || printf 'fleetbox: exit code %s: %s\n' "$1" "$(sed -n "$2p" "$0")" >&2
    return "$1"
}
fleetbox_watched() {
    number=0 first='' command=''
    while IFS= read -r line; do
        number=$((number + 1))
        if [ -z "$first" ]; then
            [ "$line" != '# fleetbox: the commands' ] || first=$((number + 1))
            continue
        fi
        printf '%s\n' "$line"
        case $command$line in '' | '#'*) first=$((number + 1)) && continue ;; esac
        command="$command$line
"
        # A command may have many lines, even in several entries. It is whole once it can be a function's body.
        (eval "body() { $command}") 2>/dev/null </dev/null || continue
        # This form keeps the exit code, and does not end a script with `set -e`.
        echo "fleetbox_ran $first && :"
        first=$((number + 1)) command=''
    done
}
eval "$(fleetbox_watched <"$0")"
exit
# fleetbox: the commands
