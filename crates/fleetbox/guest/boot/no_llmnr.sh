# shellcheck shell=sh
# Turns off LLMNR, the second way in which systemd-resolved asks for short names: each other member would answer it with
# a link-local IPv6 address, which `getent hosts` prefers to the IPv4 address of the cluster's name server.
dir=/etc/systemd/resolved.conf.d
systemctl is-active -q systemd-resolved && [ ! -e $dir/fleetbox.conf ] || exit 0
mkdir -p $dir && printf '[Resolve]\nLLMNR=no\n' >$dir/fleetbox.conf && systemctl restart systemd-resolved
