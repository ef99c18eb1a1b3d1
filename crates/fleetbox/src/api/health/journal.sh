# shellcheck shell=sh disable=SC2086
# Prints the kernel's taint, then the journal's lines that match a pattern. Fails if the journal cannot be read.
marked_boot=$1 cursor=$2 pattern=$3 files=$4
read -r boot </proc/sys/kernel/random/boot_id
# `read` would get only the first digit: a numeric sysctl must be read in one call.
taint=$(cat /proc/sys/kernel/tainted)
echo "${taint:-0}"

# A container that has died before the mark is still dead.
if [ -e /run/fleetbox-container/died ]; then cat /run/fleetbox-container/died; fi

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
