# shellcheck shell=sh
# Prints the kernel's log and what else the kernel knows of its health, in sections like those of builds.sh. Runs as root.
printf '\n==> log <==\n'
print_kernel_log || exit

# A module that was loaded and unloaded again leaves its name in the trace, and its file's access time.
trace=/run/fleetbox-modules/tracing/instances/fleetbox
if read -r is_traced 2>/dev/null <$trace/events/module/module_load/enable && [ "$is_traced" = 1 ]; then
    printf '\n==> accepted <==\n'
    sed -n 's/.* module_load: //p' $trace/trace
fi
read -r release </proc/sys/kernel/osrelease
if [ -d "/var/lib/fleetbox/modules/$release" ]; then
    printf '\n==> files <==\n'
    find "/var/lib/fleetbox/modules/$release" -xdev -type f -perm 0444 -name '*.ko*' -printf '%A@ %T@ %f\n' 2>/dev/null
fi
print_builds /proc/mounts /proc/sys/kernel/printk /proc/sys/kernel/random/boot_id \
    /proc/lockdep_stats /sys/kernel/debug/kmemleak /run/fleetbox-modules/at-boot
