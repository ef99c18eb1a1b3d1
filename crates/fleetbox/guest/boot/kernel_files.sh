# shellcheck shell=sh
# Sets up what a stock boot derives from /lib/modules. A lean boot has no systemd to do that, and a full boot mounts the
# modules of a custom kernel only after systemd has looked for them.

# The drive with the caller's modules is mounted here.
MODULES_DRIVE=/run/fleetbox-modules/drive

# Makes the content of the drive appear in /lib/modules/RELEASE, where headers and DKMS must be able to write.
#
# An overlay would need a module that a small kernel lacks, and that a test could no longer unload. So a directory on the
# root disk gets copies of the indexes and the added modules, and bind mounts of the large directories.
show_modules() {
    read -r release </proc/sys/kernel/osrelease
    shown=/lib/modules/$release
    writable=/var/lib/fleetbox/modules/$release
    binds=/run/fleetbox-modules/fstab
    needs_depmod=
    if [ -d "$writable" ]; then
        # The copies of the last boot have a fixture's mode. An index that remains was written by the guest's depmod.
        find "$writable" -xdev -type f -perm 0444 -delete
        [ ! -e "$writable/modules.dep" ] || needs_depmod=1
    fi
    if ! fill_writable_modules; then
        # The root is full or read-only.
        echo "$MODULES_DRIVE $shown none bind,X-mount.mkdir" >"$binds"
    fi
    show_config
    mount -nia -T "$binds" || return
    [ -z "$needs_depmod" ] || depmod
    if [ -d "$MODULES_DRIVE/fleetbox" ] || [ -d "$MODULES_DRIVE/updates" ]; then trace_module_loads 2>/dev/null || :; fi
    # The health check compares these with the caller's files. No test can have loaded them.
    print_builds >/run/fleetbox-modules/at-boot
}

# Makes the kernel list each module that it accepts, for the health check. That list outlasts the module's removal. It has a
# trace buffer of its own, because a test may clear the main one.
trace_module_loads() {
    tracing=/run/fleetbox-modules/tracing
    [ -d $tracing/instances ] || mount -nt tracefs -o X-mount.mkdir tracefs $tracing || return
    mkdir -p $tracing/instances/fleetbox && echo 1 >$tracing/instances/fleetbox/events/module/module_load/enable
}

# Copies files to $writable, and writes the mounts that complete it to $binds.
fill_writable_modules() {
    : >"$binds"
    if [ -d "$MODULES_DRIVE/fleetbox" ]; then
        # The drive only adds to the image's modules, and must also win after a depmod.
        mkdir -p "$writable" /run/depmod.d || return
        echo 'search fleetbox updates ubuntu built-in' >/run/depmod.d/00-fleetbox.conf
        set -- "$MODULES_DRIVE"/* "$shown"/*
    else
        mkdir -p "$writable" || return
        set -- "$MODULES_DRIVE"/* "$shown/build" "$shown/source"
    fi
    taken=/lost+found/
    # This loop replaces the arguments by the paths to copy.
    for path; do
        shift
        name=${path##*/}
        case $taken in */"$name"/*) continue ;; esac
        if [ -L "$path" ]; then
            # A link that works wins over one that names a directory of the host.
            [ ! -e "$writable/$name" ] || continue
            [ -e "$path" ] || [ ! -e "$shown/$name" ] || continue
        elif [ ! -e "$path" ]; then
            continue
        fi
        taken=$taken$name/
        if is_bound "$path"; then
            echo "$path $writable/$name none bind,X-mount.mkdir" >>"$binds"
        else
            set -- "$@" "$path"
        fi
    done
    echo "$writable $shown none rbind,X-mount.mkdir" >>"$binds"
    cp -RP --remove-destination "$@" "$writable"
}

# A name with unusual characters is copied, since it would need escapes in an fstab.
is_bound() {
    case ${1#"$MODULES_DRIVE"/} in updates | extra | fleetbox | *[[:space:]\\]*) return 1 ;; esac
    [ -d "$1" ] && [ ! -L "$1" ]
}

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

# Shows the configuration of a custom kernel where libbpf, bpftool and others look for it. A part of show_modules.
show_config() {
    config=/boot/config-$release
    if [ ! -f "$MODULES_DRIVE/config" ] || [ -L "$config" ]; then
        return 0
    elif [ -e "$config" ]; then
        # The image has another build of this release, whose file must stay intact.
        echo "$MODULES_DRIVE/config $config none bind" >>"$binds"
    else
        ln -s "$shown/config" "$config"
    fi
}

# The steps of a full boot or a warm start, once the modules of a custom kernel are mounted. As in a stock boot, a step
# that fails is logged and the boot goes on.
use_mounted_modules() {
    errors=$(
        exec 2>&1
        static_nodes | with_permissions | systemd-tmpfiles --create -
        SYSTEMD_LOG_LEVEL=warning /lib/systemd/systemd-modules-load
    )
    [ -z "$errors" ] || logger -p warning -t fleetbox "$errors" || true
}
