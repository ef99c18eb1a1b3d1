# shellcheck shell=sh
# cloud-init maps the guest's name to one of two loopback addresses. This puts `$0` in the place of that line, as
# identity/disk.py does in a fork, and removes any other name for this machine.
own='^127\.0\.[01]\.1\s+(\S+)\.fleetbox\.internal\s+\1\s*$'
sed -Ei "/# this machine\$/d; s/$own/$0 # this machine/; /^127\.0\.1\.1\s/d" /etc/hosts
grep -q '# this machine$' /etc/hosts || echo "$0 # this machine" >>/etc/hosts
