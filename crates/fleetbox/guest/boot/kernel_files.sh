# shellcheck shell=sh
# Sets up what a stock boot derives from /lib/modules. A lean boot has no systemd to do that, and a full boot mounts the
# modules of a custom kernel only after systemd has looked for them.

# Prints tmpfiles.d(5) lines for the nodes that load their module when they are opened, as `kmod static-nodes` does.
static_nodes() {
    read -r release </proc/sys/kernel/osrelease
    list=/lib/modules/$release/modules.devname
    [ ! -e "$list" ] || while read -r _ node number; do
        case $number in
        [bc][0-9]*:*) [ -e "/dev/$node" ] || echo "${number%%[0-9]*} /dev/$node 0600 - - - ${number#?}" ;;
        esac
    done <"$list"
}

# Gives the nodes that static_nodes has listed the permissions of udev's default rules. Without them, only root could
# trigger the loading.
with_permissions() {
    while read -r kind path mode _ group _ number; do
        case ${path#/dev/} in
        fuse | net/tun | vfio/vfio) mode=0666 ;;
        loop-control | btrfs-control) mode=0660 group=disk ;;
        vhost-net | vhost-vsock) mode=0660 group=kvm ;;
        snd/*) mode=0660 group=audio ;;
        esac
        echo "$kind $path $mode - $group - $number"
    done
}

# Shows the configuration of a custom kernel where libbpf, bpftool and others look for it.
show_config() {
    read -r release </proc/sys/kernel/osrelease
    config=/lib/modules/$release/config
    shown=/boot/config-$release
    if [ ! -f "$config" ] || [ -L "$shown" ]; then
        return 0
    elif [ -e "$shown" ]; then
        # The image has another build of this release, whose file must stay intact.
        mount --bind "$config" "$shown"
    else
        ln -s "$config" "$shown"
    fi
}

# The steps of a full boot or a warm start, once the modules of a custom kernel are mounted. As in a stock boot, a step
# that fails is logged and the boot goes on.
use_mounted_modules() {
    errors=$(
        exec 2>&1
        show_config
        static_nodes | with_permissions | systemd-tmpfiles --create -
        SYSTEMD_LOG_LEVEL=warning /lib/systemd/systemd-modules-load
    )
    [ -z "$errors" ] || logger -p warning -t fleetbox "$errors" || true
}
