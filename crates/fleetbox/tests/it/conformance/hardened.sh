# Makes the image debian-13-hardened a hardened system: FIPS mode, SELinux, a firewall, a hardened sshd,
# sudo-rs and uutils in place of sudo and GNU's programs, and German messages. Runs as root.
set -eu

ln -sf /usr/lib/cargo/bin/coreutils/* /usr/local/bin/
ln -sf ../lib/cargo/bin/sudo /usr/bin/sudo

localedef -i de_DE -f UTF-8 de_DE.UTF-8
printf 'LANG=de_DE.UTF-8\nLANGUAGE=de\n' >/etc/default/locale

cat >/etc/nftables.conf <<'END'
flush ruleset
table inet filter {
    chain input {
        type filter hook input priority 0; policy drop;
        iif lo accept
        ct state established,related accept
        tcp dport 22 accept
    }
}
END
systemctl enable nftables

# The algorithms are those of Red Hat's policy FIPS (crypto-policies(7)).
cat >/etc/ssh/sshd_config.d/hardened.conf <<'END'
Ciphers aes256-gcm@openssh.com,aes256-ctr,aes128-gcm@openssh.com,aes128-ctr
MACs hmac-sha2-256-etm@openssh.com,hmac-sha2-512-etm@openssh.com,hmac-sha2-256,hmac-sha2-512
KexAlgorithms ecdh-sha2-nistp256,ecdh-sha2-nistp384,ecdh-sha2-nistp521
HostKeyAlgorithms ecdsa-sha2-nistp256,ecdsa-sha2-nistp384,rsa-sha2-256,rsa-sha2-512
PubkeyAcceptedAlgorithms ecdsa-sha2-nistp256,ecdsa-sha2-nistp384,rsa-sha2-256,rsa-sha2-512
PermitRootLogin no
PasswordAuthentication no
PermitUserEnvironment no
AllowTcpForwarding no
AllowAgentForwarding no
X11Forwarding no
MaxAuthTries 2
END
echo 'tmpfs /tmp tmpfs noexec,nosuid,nodev 0 0' >>/etc/fstab
sed -i 's/^UMASK.*/UMASK 027/' /etc/login.defs

release=$(uname -r)
mkdir -p /boot/loader/entries
cat >/boot/loader/entries/debian.conf <<END
title Debian
version $release
linux /boot/vmlinuz-$release
initrd /boot/initrd.img-$release
options ro fips=1 security=selinux
END
# Debian's policy does not let cloud-init make a user, so it is enforced once cloud-init is done.
cat >/etc/systemd/system/enforce.service <<'END'
[Unit]
After=cloud-final.service
[Service]
Type=oneshot
ExecStart=/usr/sbin/setenforce 1
[Install]
WantedBy=cloud-init.target
END
systemctl enable enforce
sed -i 's/^SELINUX=.*/SELINUX=permissive/' /etc/selinux/config
setfiles -F /etc/selinux/default/contexts/files/file_contexts /
# A boot without SELinux has asked for new labels and one more boot.
rm -f /.autorelabel
