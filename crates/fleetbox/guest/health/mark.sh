# shellcheck shell=sh
# Prints where the guest's logs end now, as lines of a key and a value. The argument `journal` says that there is one.
read -r boot </proc/sys/kernel/random/boot_id
# `read` would get only the first digit: a numeric sysctl must be read in one call.
taint=$(cat /proc/sys/kernel/tainted)
printf 'boot %s\ntaint %s\n' "$boot" "$taint"

# Without journald, as in a lean boot, the journal on the disk belongs to another boot.
if [ "${1:-}" = journal ] || [ -S /run/systemd/journal/socket ]; then
    # journalctl prints nothing if journald renames its files at that moment.
    # The variable tells `wait::journal` that what sudo logs here is fleetbox's own.
    for _ in 1 2 3; do
        last=$(sudo -n env "FLEETBOX_COMMAND=${FLEETBOX_COMMAND:-}" journalctl -q -n 1 -o cat --show-cursor)
        [ -z "$last" ] || break
    done
    printf 'journal %s\n' "${last##*-- cursor: }"
else
    printf 'kernel %s\n' "$(sudo -n dmesg | tail -n 1)"
fi

read -r uptime _ </proc/uptime
echo "uptime $uptime"
