# shellcheck shell=sh
# Follows log_crashes.sh in a full boot, where systemd has already applied sysctl.d.
log_crashes
/lib/systemd/systemd-sysctl --prefix=/debug/exception-trace --prefix=/kernel/printk_ratelimit \
    --prefix=/kernel/hung_task_warnings || true
