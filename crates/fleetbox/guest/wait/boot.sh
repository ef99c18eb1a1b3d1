# shellcheck shell=sh
# Both commands wait by themselves. Their exit codes do not matter: a degraded boot has ended too. But systemd must have
# answered, and without D-Bus it only answers root.
until [ -n "$(systemctl is-system-running --wait || sudo -n systemctl is-system-running --wait)" ] ||
    [ ! -d /run/systemd/system ]; do
    sleep 0.2
done
if command -v cloud-init >/dev/null; then cloud-init status --wait; fi
true
