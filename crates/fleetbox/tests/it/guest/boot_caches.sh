#!/bin/sh
# Prints what a first boot compiles, and what depends on it. This must not depend on whether the boot had caches.
cd / || exit
find var/cache/apparmor usr/share/netplan -printf '%p %m %u %g\n' | sort
find var/cache/apparmor -type f ! -name .features -printf '%p %T@\n' -exec md5sum {} + | sort
find usr/share/netplan -type f -exec md5sum {} + | sort
sort /sys/kernel/security/apparmor/profiles
findmnt -no OPTIONS /
ls -A /
systemctl is-system-running
