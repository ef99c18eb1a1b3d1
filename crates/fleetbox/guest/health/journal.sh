# shellcheck shell=sh disable=SC2086
# Prints the kernel's taint, then the journal's lines that match a pattern. Fails if the journal cannot be read.
# The last argument is only given for a guest with a real systemd.
marked_boot=$1 cursor=$2 pattern=$3 files=$4 marked_uptime_us=${5:-}
read -r boot </proc/sys/kernel/random/boot_id
# `read` would get only the first digit: a numeric sysctl must be read in one call.
taint=$(cat /proc/sys/kernel/tainted)
echo "${taint:-0}"

# A container that has died before the mark is still dead.
if [ -e /run/fleetbox-container/died ]; then cat /run/fleetbox-container/died; fi

# After a flood, journald may still be reading the lines that matter. If it sleeps, it has read them all.
journald_sleeps() {
    read -r pid </sys/fs/cgroup/system.slice/systemd-journald.service/cgroup.procs &&
        read -r _ _ state _ </proc/$pid/stat && [ "$state" = S ]
}
# A flood that goes on never lets this finish.
[ -z "$marked_uptime_us" ] || journald_sleeps 2>/dev/null || timeout 10 journalctl --sync 2>/dev/null

# With a filter, --after-cursor skips the first matching entry in systemd 252, even if it comes after the cursor.
if [ "$boot" = "$marked_boot" ] && [ -n "$cursor" ]; then since=--cursor=$cursor; else since=-b; fi

# sh has no pipefail, so each side of the pipe reports its failure on descriptor 4.
search() {
    { journalctl -q -o short-unix --no-hostname "$since" _TRANSPORT=kernel + _PID=1 || echo journalctl >&4; } |
        grep -aE -e "$pattern"
    [ $? -le 1 ] || echo grep >&4
}

# journalctl silently leaves out a file that journald renames at that moment, so read again if the names have changed.
set -- $files
for _ in 1 2 3; do
    before=$*
    failed=$(search 4>&1 >&3)
    set -- $files
    [ -n "$failed" ] || [ "$*" != "$before" ] || break
done 3>&1
[ -z "$failed" ] || { echo "$failed failed" >&2 && exit 1; }

# systemd drops its own message if journald is busy for 10 ms, and journald's rate limit applies to it too.
[ -n "$marked_uptime_us" ] || exit 0
[ "$boot" = "$marked_boot" ] || marked_uptime_us=0
failed_units=$(systemctl show --state=failed -p Result,Id,InactiveEnterTimestampMonotonic '*' 2>/dev/null)
# The time is the last property of each unit.
for property in $failed_units; do
    value=${property#*=}
    case $property in
    Result=*) result=$value ;;
    Id=*) unit=$value ;;
    *) [ "$value" -le "$marked_uptime_us" ] || printf "%s: Failed with result '%s'.\n" "$unit" "$result" ;;
    esac
done
