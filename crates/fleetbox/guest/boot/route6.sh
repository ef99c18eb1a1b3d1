# shellcheck shell=sh
# Without netplan, older versions of cloud-init write `::/0` as `::/64`. This corrects the files for later boots, and adds
# the default route of IPv6 through `$0` for this one.
[ -z "$(ip -6 route show default)" ] || exit 0
for file in /etc/systemd/network/10-cloud-init-* /etc/NetworkManager/system-connections/cloud-init-* \
    /etc/sysconfig/network-scripts/route6-*; do
    [ ! -f "$file" ] || sed -Ei 's,(^|[ =])::/64,\1::/0,' "$file"
done
ip -6 route add default via "$0" || true
