# shellcheck shell=sh
# Stops the time services, which would undo a clock jump, and the package timers, which it would fire.
[ -d /run/systemd/system ] || exit 0

# `timedatectl set-ntp false` reads the same lists. But if systemd needs more than 25 s to reload, timedated leaves the
# service running, or ends as a failed unit.
services=$(for prefix in /etc /run /usr/local/lib /usr/lib /lib; do
    grep -hs '^[^#]' "$prefix"/systemd/ntp-units.d/*.list
done | sort -u)
for service in ${services:-systemd-timesyncd.service}; do
    # A service that is only stopped would start again with the next one that needs `sysinit.target`.
    if systemctl -q is-enabled "$service" 2>/dev/null; then
        SYSTEMCTL_SKIP_SYSV=1 systemctl -q disable "$service"
    fi
    # This also fails for a service that is not installed.
    if ! systemctl stop "$service" && systemctl -q is-active "$service"; then
        echo "cannot stop $service, which would undo the jump" >&2
        exit 1
    fi
done

systemctl stop 'apt-*.timer' 'dnf-*.timer' 'packagekit-*.timer' 'update-notifier-*.timer' || true
