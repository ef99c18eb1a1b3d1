# shellcheck shell=sh
# Starts etcd in a guest, now and at every boot.
set -e
# etcd reports that it is ready only when it has a quorum. After a power cut the other machines may take minutes to boot,
# and systemd would give up on it. With Type=exec, systemd does not wait for that report.
sudo mkdir -p /etc/systemd/system/etcd.service.d
printf '[Service]\nType=exec\n' | sudo tee /etc/systemd/system/etcd.service.d/no-wait.conf
sudo systemctl enable -q etcd
sudo systemctl restart etcd
sync
