# shellcheck shell=bash
# Each function reproduces a peculiarity of the distribution that its comment names. An entry of rows.json lists its
# traits, and build.sh applies them in that order to the installed system in the directory `root`. `put` is defined in
# build.sh.

trait_compressed() { export compress=1; }

trait_networkd() { chroot root systemctl enable systemd-networkd.service systemd-resolved.service; }

# Debian 11: a NIC that ifupdown does not know when it appears gets DHCP.
trait_ifupdown() {
    printf 'source-directory /%s/network/interfaces.d\n' etc run | put /etc/network/interfaces
    echo 'ACTION=="add", SUBSYSTEM=="net", KERNEL=="e*", RUN+="/bin/sh /etc/network/fallback"' | put /etc/udev/rules.d/75-dhcp.rules
    put /etc/network/fallback <<'END'
ifquery "$INTERFACE" && exit
printf '%s\n' "auto $INTERFACE" "allow-hotplug $INTERFACE" "iface $INTERFACE inet dhcp" |
    install -D /dev/stdin "/run/network/interfaces.d/$INTERFACE"
systemctl start --no-block "ifup@$INTERFACE"
END
}

# Ubuntu 22.10 and later: sshd is started by socket activation.
trait_ssh_socket() {
    chroot root systemctl disable ssh.service
    chroot root systemctl enable ssh.socket
}

# Ubuntu: its procps package keeps most kernel messages off the console.
trait_quiet_console() { echo 'kernel.printk = 4 4 1 7' | put /etc/sysctl.d/10-console-messages.conf; }

# Fedora, Rocky and Alma: they use NetworkManager, and cloud-init writes their host name and /etc/hosts differently.
trait_network_manager() {
    put /etc/cloud/cloud.cfg.d/02_fedora.cfg <<END
system_info: {distro: fedora, network: {renderers: [network-manager], activators: [network-manager]}}
END
    sed -i 's/^Before=sysinit.target/After=NetworkManager-wait-online.service/' root/usr/lib/systemd/system/cloud-init-network.service
    install /dev/stdin root/usr/sbin/update-ca-trust <<'END'
#!/bin/sh
cp /etc/pki/ca-trust/source/anchors/* /usr/share/pki/ca-trust-source/anchors/* /usr/local/share/ca-certificates/ 2>/dev/null
cat /usr/local/share/ca-certificates/* >>/etc/ssl/certs/ca-certificates.crt
END
}

# Debian's policy is not made for cloud-init, so it is permissive. This must be the last trait, because it labels all
# files.
trait_selinux() {
    export kernel_arguments='security=selinux audit=0'
    rm -f root/.autorelabel
    chroot root setfiles -F -e /proc -e /dev /etc/selinux/default/contexts/files/file_contexts /
}

# openSUSE: sshd-session is in /usr/libexec/ssh.
trait_moved_sshd() {
    mkdir -p root/usr/libexec/ssh
    mv root/usr/lib{/openssh,exec/ssh}/sshd-session
    echo 'SshdSessionPath /usr/libexec/ssh/sshd-session' | put /etc/ssh/sshd_config.d/session.conf
}

# Arch: sshd only starts once the clock is synchronized, because pacman-init.service is ordered between the two.
trait_sshd_after_time_sync() {
    printf '[Unit]\nAfter=time-sync.target\n' | put /etc/systemd/system/ssh.service.d/time.conf
    chroot root systemctl enable systemd-time-wait-sync.service
}

# Debian's cloud kernel for arm64: it has no driver for the power button.
trait_no_power_button() { echo 'blacklist button' | put /etc/modprobe.d/button.conf; }
