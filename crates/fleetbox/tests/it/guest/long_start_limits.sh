# shellcheck shell=sh
for kind in service timer; do
    mkdir -p /run/systemd/system/$kind.d
    printf '[Unit]\nStartLimitIntervalSec=1h\nStartLimitBurst=2\n' >/run/systemd/system/$kind.d/limit.conf
done
systemctl daemon-reload
systemctl reset-failed

# systemd stops a user's manager ten seconds after the last logout, so a fast guest cannot restart it often enough to reach
# the real limit. A slow guest would restart it for most logins.
loginctl enable-linger "$SUDO_USER"

# The cache of Ubuntu's message of the day, as an old snapshot has it.
mkdir -p /var/lib/landscape
touch -d '1 week ago' /var/lib/landscape/landscape-sysinfo.cache
