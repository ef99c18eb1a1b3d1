# shellcheck shell=sh
for kind in service timer; do
    mkdir -p /run/systemd/system/$kind.d
    printf '[Unit]\nStartLimitIntervalSec=1h\nStartLimitBurst=2\n' >/run/systemd/system/$kind.d/limit.conf
done
systemctl daemon-reload
systemctl reset-failed

# The cache of Ubuntu's message of the day, as an old snapshot has it.
mkdir -p /var/lib/landscape
touch -d '1 week ago' /var/lib/landscape/landscape-sysinfo.cache
