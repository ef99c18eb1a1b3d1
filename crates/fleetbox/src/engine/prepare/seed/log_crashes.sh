# shellcheck shell=sh
# Makes the kernel log processes that die of a fault, which arm64 does not do by default. The kernel argument for this
# does not reach a firmware boot, and Linux ignores it before 5.8. A user's argument or sysctl.d file still wins.
log_crashes() {
    setting=/proc/sys/debug/exception-trace
    [ -e $setting ] || return 0
    read -r value <$setting
    [ "$value" = 0 ] || return 0
    ! grep -Eq 'exception.trace=0|fleetbox\.omit=[^ ]*exception-trace' /proc/cmdline || return 0
    echo 1 >$setting
    /lib/systemd/systemd-sysctl --prefix=/debug/exception-trace || true
}
