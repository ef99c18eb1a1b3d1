# shellcheck shell=sh
# Makes `$0` the machine-id, and moves the journal, whose directory has the id as its name.
old=$(cat /etc/machine-id)
[ "$old" != "$0" ] || exit 0
echo "$0" >/etc/machine-id
dbus=/var/lib/dbus/machine-id
[ ! -f $dbus ] || [ -L $dbus ] || echo "$0" >$dbus
for dir in /var/log/journal /run/log/journal; do
    [ -z "$old" ] || [ ! -d "$dir/$old" ] || mv "$dir/$old" "$dir/$0"
done
systemctl try-restart systemd-journald || true
