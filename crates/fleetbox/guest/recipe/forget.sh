# shellcheck shell=sh
# Empties the files that identify the VM (machine-id(5), `hosts(5)`), keeps copies of them aside, and flushes
# everything to the disk. Host keys stay: each VM's seed replaces them. Two VMs must not share a random seed, so it
# is removed; its service is stopped because the service would write the seed again at shutdown.
set -e
aside=/run/fleetbox-image
rm -rf $aside
mkdir -m 700 $aside
for file in /etc/machine-id /etc/hostname /etc/hosts; do
    [ ! -f $file ] || cp -a $file $aside/
done
[ ! -e $aside/machine-id ] || : > /etc/machine-id
if [ -f /var/lib/dbus/machine-id ] && [ ! -L /var/lib/dbus/machine-id ]; then
    cp -a /var/lib/dbus/machine-id $aside/dbus
    rm /var/lib/dbus/machine-id
fi
[ ! -e $aside/hosts ] || grep -vwF -- "$(uname -n)" $aside/hosts > /etc/hosts || :
[ ! -e $aside/hostname ] || echo localhost > /etc/hostname
systemctl stop systemd-random-seed.service 2>/dev/null || :
rm -f /var/lib/systemd/random-seed
sync
