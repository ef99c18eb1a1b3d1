# shellcheck shell=sh
# Installs a service that appends a line to two files each time it starts, but syncs only one of them.
set -e
cat >/etc/systemd/system/ledger.service <<'END'
[Unit]
StartLimitIntervalSec=0
[Service]
Type=oneshot
WorkingDirectory=/data
ExecStart=/bin/sh -ec 'echo line >>synced; sync synced; echo line >>unsynced'
END
touch /data/synced /data/unsynced
