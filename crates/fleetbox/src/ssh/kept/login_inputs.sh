# shellcheck shell=sh
# Prints the files that sshd and PAM read at a login, and that decide the groups, shell, limits and environment of its commands.
[ -z "${ZSH_VERSION:-}" ] || setopt null_glob
exec cat /etc/passwd /etc/group /etc/environment /etc/default/locale /etc/locale.conf /etc/login.defs /etc/nsswitch.conf \
    /etc/security/*.conf /etc/security/limits.d/* /etc/pam.d/sshd /etc/pam.d/common-session \
    /etc/ssh/sshd_config /etc/ssh/sshd_config.d/* .pam_environment .ssh/environment
