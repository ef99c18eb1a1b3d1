# shellcheck shell=sh
# Prints a checksum over the metadata of the files that the kernel is extracted from and booted with. The metadata
# include the ctime, which programs cannot set.
find /boot /vmlinuz /initrd.img /etc/fstab -printf '%p %l %s %i %C@\n' 2>/dev/null | sort | cksum
