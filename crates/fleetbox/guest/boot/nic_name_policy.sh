# shellcheck shell=sh
# Keeps the name of a NIC with an MTU across reboots. $0 is the NIC's id in network-config.
#
# netplan sets the MTU in a .link file that has no naming policy, and udev applies only the first file that matches
# (systemd.link(5)). So from the second boot on the NIC would stay eth0, unless an initrd with udev has named it already.
# This copies the image's default policy into a drop-in for that file.
[ -d /etc/netplan ] || exit 0
drop_ins=/etc/systemd/network/10-netplan-$0.link.d
[ ! -e "$drop_ins/fleetbox.conf" ] || exit 0
for dir in /etc /run /usr/lib /lib; do
    default=$dir/systemd/network/99-default.link
    [ -e "$default" ] || continue
    mkdir -p "$drop_ins"
    sed -En '/^(\[Link\]|NamePolicy=|AlternativeNamesPolicy=)/p' "$default" >"$drop_ins/fleetbox.conf"
    break
done
