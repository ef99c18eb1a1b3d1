# shellcheck shell=sh
# Puts `$0` in the place of the line by which cloud-init leads the guest's name to one of two loopback addresses.
# identity/disk.py knows the mark.
sed -Ei '/^127\.0\.1\.1\s/d; /^127\.0\.0\.1\s+(\S+)\.fleetbox\.internal\s+\1\s*$/d; /# this machine$/d' /etc/hosts
echo "$0 # this machine" >>/etc/hosts
