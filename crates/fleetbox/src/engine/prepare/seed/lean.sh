# shellcheck shell=sh
# The init of a lean boot. The seed calls these functions with the machine's values. Each program that starts costs an
# emulated guest some 50 ms, so the shell does by itself what it can.
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin

# The kernel panics when init ends, which ends the start. A panic prints the kernel's log, but not what a tty has queued.
fail() {
    { [ -c /dev/kmsg ] && echo "<0>fleetbox init: $*" >/dev/kmsg; } || echo "fleetbox init: $*"
    exit 1
}

system_mounts() {
    printf '%s,X-mount.mkdir,nofail\n' 'proc /proc proc nosuid' 'sysfs /sys sysfs nosuid' \
        'devpts /dev/pts devpts gid=5,mode=620' 'tmpfs /dev/shm tmpfs nosuid' 'tmpfs /run tmpfs mode=755' \
        'tmpfs /run/lock tmpfs nosuid' 'tmpfs /run/sshd tmpfs mode=755' 'mqueue /dev/mqueue mqueue nosuid' \
        'cgroup2 /sys/fs/cgroup cgroup2 nosuid' 'debugfs /sys/kernel/debug debugfs nosuid' \
        'tracefs /sys/kernel/tracing tracefs nosuid' 'securityfs /sys/kernel/security securityfs nosuid' \
        'bpf /sys/fs/bpf bpf mode=700' >/etc/fstab.lean
    mount -nia -T /etc/fstab.lean 2>/dev/null
    [ -d /proc/1 ] || fail 'the kernel lacks CONFIG_PROC_FS'
    [ -d /sys/class ] || fail 'the kernel lacks CONFIG_SYSFS'
    [ -e /dev/fd ] || {
        ln -s /proc/self/fd /dev/fd
        ln -s fd/0 /dev/stdin
        ln -s fd/1 /dev/stdout
        ln -s fd/2 /dev/stderr
    }
}

# identity NAME LINE_OF_HOSTS MACHINE_ID RESOLV_CONF: a later boot keeps what the user has changed.
identity() {
    echo "$1" >/proc/sys/kernel/hostname
    read -r id </etc/machine-id
    [ "$id" != "$3" ] || return 0
    hosts=$2
    while read -r line; do
        case $line in 127.0.1.1* | 127.*.fleetbox.internal* | *'# this machine') ;; *) hosts="$hosts
$line" ;; esac
    done </etc/hosts
    echo "$hosts" >/etc/hosts
    echo "$1" >/etc/hostname
    rm -f /etc/resolv.conf
    echo "$4" >/etc/resolv.conf
    echo "$3" >/etc/machine-id
}

# with VALUE FILE...: sets $device to the name of the directory whose file has the value.
with() {
    wanted=$1
    shift
    for file; do
        value=
        read -r value 2>/dev/null <"$file"
        device=${file%/*} && device=${device##*/}
        [ "$value" != "$wanted" ] || return 0
    done
    return 1
}

# fixture SERIAL PATH
fixture() {
    # shellcheck disable=SC2016
    if [ "$2" = '/lib/modules/$(uname -r)' ]; then
        read -r release </proc/sys/kernel/osrelease
        set -- "$1" "/lib/modules/$release"
    fi
    case $1 in
    live-*) mount -n -t virtiofs -o "${1##*-},nosuid,nodev,X-mount.mkdir" "$1" "$2" ;;
    *) with "$1" /sys/block/*/serial && mount -ni -t ext4 -o ro,nosuid,nodev,X-mount.mkdir "/dev/$device" "$2" ;;
    esac || fail "cannot mount $2"
}

# nic MAC COMMAND...: notes commands of ip(8) for that NIC.
nic() {
    with "$1" /sys/class/net/*/address || { modprobe virtio_net && with "$1" /sys/class/net/*/address; } ||
        fail 'there is no NIC: the kernel lacks CONFIG_VIRTIO_NET, or its module'
    shift
    for words; do echo "$words dev $device"; done >>/run/fleetbox.ip
}

# udev loads the drivers of extra devices, and makes /dev/disk.
devices() {
    /lib/systemd/systemd-udevd --daemon --resolve-names=late || fail 'the image has no udev, which extra devices need'
    udevadm trigger --action=add -s pci -s virtio -s scsi -s block -s acpi
    udevadm settle
}

# host_key KIND PRIVATE PUBLIC
host_key() {
    echo "$2" >"/etc/ssh/ssh_host_$1_key"
    echo "$3" >"/etc/ssh/ssh_host_$1_key.pub"
}

has_others() {
    for file in /proc/[0-9]*/exe; do
        [ "$file" = /proc/1/exe ] || [ ! -e "$file" ] || return 0
    done
    return 1
}

# end reboot|poweroff [MARK]
end() {
    trap '' INT USR2
    kill -TERM -1
    looks=0
    while has_others && [ $((looks += 1)) -le 100 ]; do sleep 0.1; done
    kill -KILL -1
    umount -ra -t nodevtmpfs 2>/dev/null
    sync
    [ -z "${2:-}" ] || [ ! -e /dev/hvc0 ] || echo "$2" >/dev/hvc0
    "/sbin/$1" -fd
}

# serve MARK_OF_REBOOTS
serve() {
    mark=$1
    trap 'end reboot "$mark"' INT
    trap 'end poweroff' USR2
    echo 'link set lo up' >>/run/fleetbox.ip
    # A kernel may lack IPv6.
    ip -force -batch /run/fleetbox.ip
    "$(command -v sshd)" -E /var/log/sshd.log || fail "sshd does not start: $(tail -n 1 /var/log/sshd.log)"
    echo 'fleetbox init has started sshd'
    read -r consoles </sys/class/tty/console/active
    # `wait` also reaps the orphans.
    while :; do
        { setsid agetty --noclear -L "${consoles##* }" vt220 || sleep 5; } &
        wait $!
    done
}
