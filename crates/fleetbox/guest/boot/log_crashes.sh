# shellcheck shell=sh
# replace_default PATH VALUE NAME: sets a value below /proc/sys, unless a kernel argument mentions it.
replace_default() {
    [ -e "/proc/sys/$1" ] || return 0
    # shellcheck disable=SC2254 # The name is a pattern, since the kernel accepts both - and _.
    for argument in $kernel_arguments; do
        case $argument in *$3="$2") ;; *$3=* | fleetbox.omit=*$3*) return 0 ;; esac
    done
    echo "$2" >"/proc/sys/$1"
}

# Makes the kernel log everything that the health check looks for. Kernel arguments for this do not reach a firmware
# boot, and Linux ignores them before 5.8. The caller applies sysctl.d afterwards, so that a user's setting wins.
log_crashes() {
    read -r kernel_arguments </proc/cmdline
    # By default, arm64 does not log processes that die of a fault.
    replace_default debug/exception-trace 1 'exception?trace'
    # On x86-64, those lines share a limit of ten in five seconds with harmless ones, such as audit messages.
    replace_default kernel/printk_ratelimit 0 'printk?ratelimit'
    replace_default kernel/hung_task_warnings -1 'hung?task?warnings'
}
