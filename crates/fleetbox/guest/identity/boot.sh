# shellcheck shell=sh disable=SC2154
# The first thing that fleetbox does in every boot but a guest's first. disk.py explains the stamp. The seed sets:
#   own_stamp       the stamp of this VM
#   instance_id     the cloud-init instance, which a fork shares with the VM that it was made from
#   update_program  disk.py with its call
STAMP_FILE=/var/lib/fleetbox/identity.json

# True if the stamp exists and has this instance ID. If not, the disk is an image, which a first boot configures completely.
is_disk_of_this_instance() {
    stored_stamp=
    read -r stored_stamp 2>/dev/null <$STAMP_FILE
    case $stored_stamp in *"\"instance_id\":\"$instance_id\""*) ;; *) return 1 ;; esac
}

# Python takes an emulated guest a second, so it only starts if there is work for it.
update_identity() {
    [ "$stored_stamp" != "$own_stamp" ] || return 0
    printf %s "$update_program" | "$(command -v python3 || echo /usr/libexec/platform-python)" -I -S -
}

# Hardening guides block vfat, which is the seed's file system. cloud-init would then take the guest for a new machine
# without user data, and replace its host keys and its network. If it finds the instance ID in this directory, it uses
# its own copy of the seed instead (`check_instance_id` in its DataSourceNoCloud.py).
survive_without_vfat() {
    # This is the name by which the kernel asks for the module, so `blacklist` applies too.
    modprobe -q fs-vfat
    ! grep -qw vfat /proc/filesystems && [ -d /var/lib/cloud/seed ] || return 0
    mkdir -p /run/fleetbox-seed
    echo "instance-id: $instance_id" >/run/fleetbox-seed/meta-data
    [ -L /var/lib/cloud/seed/nocloud ] || ln -sT /run/fleetbox-seed /var/lib/cloud/seed/nocloud
}

# What fleetbox-identity.service runs.
before_cloud_init() {
    : >/run/fleetbox-identity
    is_disk_of_this_instance || return 0
    survive_without_vfat
    update_identity
}
