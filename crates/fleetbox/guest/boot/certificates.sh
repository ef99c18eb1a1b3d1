# shellcheck shell=sh
# Trusts the certificates if cloud-init has not: before 22.1 it knows the key only as `ca-certs`, which newer versions
# deprecate. Each line is an argument, since Linux takes none above 128 KiB.
cd /usr/local/share/ca-certificates 2>/dev/null || exit 0
for file in cloud-init-* /usr/share/ca-certificates/cloud-init-*; do [ ! -e "$file" ] || exit 0; done
printf '%s\n' "$0" "$@" >cloud-init-fleetbox.crt && update-ca-certificates
