# shellcheck shell=sh
# Prints the status of the files that sshd and PAM read at a login, and that decide the groups, shell, limits
# and environment of its commands. Then waits for the host's permission to go on. The lines are joined with semicolons.
#
# The host compares the ctime for equality, so neither `cp -p` nor a clock jump hides a change.
printf '\0login\0'
([ -z "${ZSH_VERSION:-}" ] || setopt null_glob
set -- /etc/passwd /etc/group /etc/environment /etc/default/locale /etc/locale.conf /etc/login.defs /etc/nsswitch.conf
set -- "$@" /etc/security/*.conf /etc/security/limits.d/* /etc/pam.d/sshd /etc/pam.d/common-session
set -- "$@" /etc/ssh/sshd_config /etc/ssh/sshd_config.d/* .pam_environment .ssh/environment
LC_ALL=C TZ=UTC0 exec stat -Lc '%d %i %s %z' "$@") 2>/dev/null
printf '\0checked\0'
read -r _check
