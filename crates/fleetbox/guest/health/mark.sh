# shellcheck shell=sh
# Prints where the guest's logs end now, as lines of a key and a value. Runs as root. The argument `journal`
# stands for a fake guest, which has a journal but no kernel of its own.
read -r boot </proc/sys/kernel/random/boot_id
# `read` would get only the first digit: a numeric sysctl must be read in one call.
taint=$(cat /proc/sys/kernel/tainted)
printf 'boot %s\ntaint %s\n' "$boot" "$taint"

# Without journald, as in a lean boot, the journal on the disk belongs to another boot.
if [ "${1:-}" = journal ] || [ -S /run/systemd/journal/socket ]; then
    # journalctl prints nothing if journald renames its files at that moment.
    for _ in 1 2 3; do
        last=$(journalctl -q -n 1 -o cat --show-cursor)
        [ -z "$last" ] || break
    done
    printf 'journal %s\n' "${last##*-- cursor: }"
fi
if [ "${1:-}" != journal ]; then
    printf 'kernel %s\n' "$(print_kernel_log | tail -n 1)"
    # From now on, commands/signal.sh keeps stacks for the failure page.
    true 2>/dev/null >/run/fleetbox-stacks
    [ ! -e /proc/lockdep_stats ] || grep debug_locks: /proc/lockdep_stats
fi

read -r uptime _ </proc/uptime
echo "uptime $uptime"
