# shellcheck shell=sh
# Generates the host keys besides the pinned one. A stock image has them, and SSH hardening roles expect them, but cloud-init
# generates none once it is given the pinned key. In FIPS mode one of the types is refused.
ssh-keygen -A >/dev/null
# Older versions of cloud-init give the pinned public key the mode of a private key.
chmod 644 /etc/ssh/ssh_host_*_key.pub
[ ! -e /sys/fs/selinux/enforce ] || restorecon /etc/ssh/ssh_host_*
true
