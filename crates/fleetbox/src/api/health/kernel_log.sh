# shellcheck shell=sh
# Prints the kernel's taint, then its log, unless the console has shown everything since the taint was $1.
marked_taint=$1
# `read` would get only the first digit: a numeric sysctl must be read in one call.
# shellcheck disable=SC2046
set -- $(cat /proc/sys/kernel/tainted /proc/sys/kernel/printk)
taint=$1 level=$2
echo "$taint"

# The least urgent message that counts is a segfault, at level 6.
if [ "$taint" = "$marked_taint" ] && [ "$level" -ge 7 ]; then exit 0; fi
exec sudo -n dmesg
