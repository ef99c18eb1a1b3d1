# shellcheck shell=sh
# Before 22.2, cloud-init takes the ids of network-config for the names of NICs when it writes for ifupdown. This puts the
# real names in their place. $0 is the gateway of IPv6, and the arguments are ids and MAC addresses in turn.
for file in /etc/network/interfaces.d/50-cloud-init*; do :; done
[ -f "$file" ] && grep -q '^iface primary ' "$file" || exit 0
state=$(systemctl is-active networking)
[ "$state" = inactive ] || ifdown -a --force --exclude lo
# Its routes come before the address of IPv6.
sed -i "/route .* -A inet6/d; /^iface primary inet6/a gateway $0" "$file"
while [ $# != 0 ]; do
    name=$(grep -lix "$2" /sys/class/net/*/address | cut -d / -f 5)
    sed -Ei "s/^(auto|iface) $1( |\$)/\\1 $name\\2/" "$file"
    # The image may have fallen back to DHCP for it, by a unit that raises only NICs of this class.
    rm -f "/run/network/interfaces.d/$name"
    echo "allow-hotplug $name" >>"$file"
    shift 2
done
rm -f /etc/udev/rules.d/70-persistent-net.rules
[ "$state" = inactive ] || systemctl restart networking
