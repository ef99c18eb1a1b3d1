# shellcheck shell=sh disable=SC2015
# Masks the units that hold the boot back until a time server answers. sshd may come after them, and the guest has the
# host's time anyway. A unit that is only stopped would start again with the next one that needs `sysinit.target`. A
# user who tests these units keeps them with a file, which also works in a firmware boot.
[ ! -e /etc/fleetbox/keep-time-wait ] && cd /etc/systemd/system || exit 0
for link in *.wants/systemd-time-wait-sync.service *.wants/chrony-wait.service; do
    unit=${link#*/}
    [ -L "$link" ] && [ ! -L "$unit" ] || continue
    systemctl -q mask --now "$unit"
    systemctl reset-failed "$unit" 2>/dev/null || true
done
