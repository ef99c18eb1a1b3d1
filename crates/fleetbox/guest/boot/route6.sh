# shellcheck shell=sh
# Adds the default route of IPv6 through `$0` if it is missing. Without netplan, older versions of cloud-init write
# `::/0` as `::/64`.
[ -n "$(ip -6 route show default)" ] || ip -6 route add default via "$0" || true
