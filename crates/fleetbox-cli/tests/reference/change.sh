# shellcheck shell=sh
# What a role might do to a machine, rightly or wrongly. Runs as root, and leaves the login working.
set -e
hostnamectl set-hostname db1
echo '127.0.1.1 db1.example.test db1' >>/etc/hosts
# shellcheck disable=SC2016 # This is a password's hash.
usermod --password '$6$salt$hash' --shell /bin/sh fleetbox
useradd --uid 2000 --create-home alice
echo 'fleetbox ALL=(ALL) NOPASSWD:ALL' >/etc/sudoers.d/site
rm /etc/sudoers.d/90-cloud-init-users
rm /etc/ssh/ssh_host_rsa_key
chmod 400 /etc/ssh/ssh_host_*_key
for file in /etc/netplan/50-cloud-init.yaml /etc/NetworkManager/system-connections/cloud-init-*; do
    [ ! -f "$file" ] || echo '# edited' >>"$file"
done
rm -rf /etc/systemd/resolved.conf.d
systemctl try-restart systemd-resolved
echo 'vm.swappiness = 7' >/etc/sysctl.d/90-site.conf
sysctl -q -p /etc/sysctl.d/90-site.conf
mkdir /srv/scratch
echo 'tmpfs /srv/scratch tmpfs noexec,size=1m 0 0' >>/etc/fstab
printf '[Service]\nExecStart=/bin/sleep infinity\n[Install]\nWantedBy=multi-user.target\n' >/etc/systemd/system/site.service
systemctl daemon-reload
mount /srv/scratch
systemctl -q enable --now site.service
systemctl -q disable --now fstrim.timer
