# shellcheck shell=sh
# Stores the stamp `$0`, and installs the unit `$1` for later boots. systemd reads it then, so it needs no reload now.
mkdir -p /var/lib/fleetbox /etc/systemd/system/multi-user.target.wants
echo "$0" >/var/lib/fleetbox/identity.json
: >/run/fleetbox-identity
printf %s "$1" >/etc/systemd/system/fleetbox-identity.service
ln -sf /etc/systemd/system/fleetbox-identity.service /etc/systemd/system/multi-user.target.wants/
