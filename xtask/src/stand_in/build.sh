#!/usr/bin/env bash
# Builds a stand-in image as disk.qcow2 in the working directory. mod.rs describes the variables, and prepends
# traits.sh.
#
# The system is installed into the directory `root`, and the EFI system partition (ESP) is prepared in `esp`. The file
# systems are then created from these directories and written into the disk at their offsets, so no loop device is
# needed.
set -euo pipefail
umask 022
: "${SUITE:?}" "${PACKAGES:?}" "${ROOT_OPTIONS:?}" "${ESP_OPTIONS:?}" "${RESOLV_CONF:?}" "${MIRROR:?}" "${LAYOUT:?}" "${TRAITS?}"
PATH=$PATH:/usr/sbin:/sbin
root_type=ext4
[ "$LAYOUT" != bls ] || root_type=btrfs
for tool in mmdebstrap sfdisk "mkfs.$root_type" mkfs.vfat mcopy qemu-img; do
    command -v "$tool" >/dev/null || { echo "there is no $tool on PATH" >&2 && exit 1; }
done
uuid() { cat /proc/sys/kernel/random/uuid; }
root_partition=$(uuid) esp_partition=$(uuid) root_uuid=$(uuid)

# The first sector of each partition: GRUB's core for a BIOS, the ESP, and the root. The root is partition 1, but comes
# last.
bios=2048 esp=8192 root=262144 end=$(((3 << 21) - 2048))
# Where GRUB finds its files: in the root, or in a partition for /boot between the ESP and the root.
boot=$root boot_uuid=$root_uuid boot_number=1 grub_dir=/boot/grub boot_line=
if [ "$LAYOUT" = separate-boot ]; then
    root=$((boot + (1 << 19))) boot_uuid=$(uuid) boot_number=16 grub_dir=/grub
    boot_line="disk.raw16 : start=$boot, size=$((root - boot)), type=BC13C2FF-59E6-4262-A352-B275FD6F7172"
fi
truncate -s 3G disk.raw
sfdisk --quiet disk.raw <<END
label: gpt
disk.raw1 : start=$root, size=$((end - root)), type=4F68BCE3-E8CD-4DB1-96E7-FBCAF984B709, uuid=$root_partition
disk.raw14 : start=$bios, size=$((esp - bios)), type=21686148-6449-6E6F-744E-656564454649
disk.raw15 : start=$esp, size=$((boot - esp)), type=C12A7328-F81F-11D2-BA4B-00A0C93EC93B, uuid=$esp_partition
$boot_line
END

# Install the packages.
options=(--mode=root --variant=minbase --include="$PACKAGES" --dpkgopt=force-unsafe-io)
# sid's index expires in a week, and a mirror may be an older snapshot. Its signature is checked all the same.
[ "$SUITE" != sid ] || options+=('--aptopt=Acquire::Check-Valid-Until "false"')
mmdebstrap "${options[@]}" "$SUITE" root "$MIRROR"

# put PATH: writes standard input to a file of the image.
put() { install -D -m 644 /dev/stdin "root$1"; }

# Configure the system like the published image.
put /etc/fstab <<END
PARTUUID=$root_partition / $root_type $ROOT_OPTIONS
PARTUUID=$esp_partition /boot/efi vfat $ESP_OPTIONS
END
[ -z "$boot_line" ] || sed -i '1a LABEL=BOOT /boot ext4 defaults 0 2' root/etc/fstab
echo https://deb.debian.org/debian | put /etc/apt/mirrors/debian.list
echo https://deb.debian.org/debian-security | put /etc/apt/mirrors/debian-security.list
source_of() {
    printf 'Types: deb deb-src\nURIs: mirror+file:///etc/apt/mirrors/%s.list\nSuites: %s\nComponents: main\n' "$1" "$2"
    printf 'Signed-By: /usr/share/keyrings/debian-archive-keyring.gpg\n\n'
}
{
    source_of debian "$SUITE $SUITE-updates $SUITE-backports"
    source_of debian-security "$SUITE-security"
} | put /etc/apt/sources.list.d/debian.sources
put /etc/apt/sources.list </dev/null
put /etc/cloud/cloud.cfg.d/01_debian_cloud.cfg <<END
apt: {generate_mirrorlists: true}
system_info: {default_user: {name: debian, shell: /bin/bash, lock_passwd: true, sudo: ["ALL=(ALL) NOPASSWD:ALL"]}}
END
printf 'GRUB_DISABLE_LINUX_UUID=true\nGRUB_DISABLE_LINUX_PARTUUID=\nGRUB_TIMEOUT=0\n' | put /etc/default/grub.d/10_cloud.cfg
put /etc/grub.d/enable_cloud </dev/null
printf 'blacklist %s\n' pcspkr floppy | put /etc/modprobe.d/blacklist.conf
echo 'do_symlinks = no' | put /etc/kernel-img.conf
# The published image lacks this. On a starved host, udev needs more than 90 s to find /boot/efi, which ends the boot.
printf '[Manager]\nDefaultDeviceTimeoutSec=15min\nDefaultTimeoutStartSec=15min\n' | put /etc/systemd/system.conf.d/slow.conf
echo LANG=C.UTF-8 >root/etc/default/locale
printf 'PasswordAuthentication no\nClientAliveInterval 120\n' >>root/etc/ssh/sshd_config

# write_at OFFSET: writes standard input into the disk, at that offset in bytes.
write_at() { dd of=disk.raw bs=1M seek="$1" oflag=seek_bytes conv=notrunc,sparse status=none; }

# grub-mkconfig writes the menu, and asks grub-probe about the disk. The disk is not a device here, so a script replaces
# grub-probe and gives the answers that it would give on the finished disk.
install_grub() {
    mkdir -p root/boot/grub esp/EFI/debian
    cat >probe <<END
#!/bin/sh
case "\$*" in
*=device*) echo PARTUUID=$root_partition ;;
*=partuuid*) echo $root_partition ;;
*=fs_uuid*) echo $boot_uuid ;;
*=fs*) echo ext2 ;;
*=partmap*) echo gpt ;;
*=compatibility_hint*) echo hd0,gpt$boot_number ;;
esac
END
    chmod +x probe
    mount --bind probe root/usr/sbin/grub-probe
    chroot root grub-mkconfig -o /boot/grub/grub.cfg
    umount root/usr/sbin/grub-probe
    [ -z "$boot_line" ] || sed -i 's|/boot/|/|' root/boot/grub/grub.cfg
    cp -r root/usr/lib/grub/i386-pc root/usr/lib/grub/x86_64-efi root/boot/grub/
    chroot root grub-mkimage -O i386-pc -p "(,gpt$boot_number)$grub_dir" -o /boot/grub/i386-pc/core.img biosdisk part_gpt ext2

    # Write the BIOS boot code, and patch in the sector to load next (GRUB's boot.S, diskboot.S), in little-endian
    # order. The boot sector loads the core's first sector, 2048 (0x800). That loads the rest of the core, from 2049.
    head -c 440 root/boot/grub/i386-pc/boot.img | write_at 0
    printf '\x00\x08' | write_at $((0x5c))
    write_at $((bios * 512)) <root/boot/grub/i386-pc/core.img
    printf '\x01\x08' | write_at $((bios * 512 + 500))

    cp root/usr/lib/shim/shimx64.efi.signed esp/EFI/BOOT/BOOTX64.EFI
    cp root/usr/lib/grub/x86_64-efi-signed/grubx64.efi.signed esp/EFI/BOOT/grubx64.efi
    tee esp/EFI/BOOT/grub.cfg >esp/EFI/debian/grub.cfg <<END
search.fs_uuid $boot_uuid root
set prefix=(\$root)$grub_dir
configfile \$prefix/grub.cfg
END
}

# Debian's GRUB does not read entries of the Boot Loader Specification, so systemd-boot does.
install_bls() {
    mkdir -p esp/loader/entries
    cp root/usr/lib/systemd/boot/efi/systemd-bootx64.efi esp/EFI/BOOT/BOOTX64.EFI
    cp root/boot/vmlinuz-* esp/vmlinuz
    cp root/boot/initrd.img-* esp/initrd
    cat >esp/loader/entries/linux.conf <<END
linux /vmlinuz
initrd /initrd
options root=UUID=$root_uuid ro no_timer_check console=tty1 console=ttyS0,115200n8 ${kernel_arguments:-}
END
}

# Remove what identifies this build, apply the traits, and install the boot loader.
ln -sfn "$RESOLV_CONF" root/etc/resolv.conf
truncate -s 0 root/etc/hostname root/etc/machine-id
rm -f root/etc/ssh/ssh_host_* root/var/lib/dbus/machine-id root/etc/{apt/apt.conf.d,dpkg/dpkg.cfg.d}/99mmdebstrap
mkdir -p root/boot/efi esp/EFI/BOOT
mount --rbind /dev root/dev
mount -t proc proc root/proc
for trait in $TRAITS; do "trait_$trait"; done
if [ "$LAYOUT" = bls ]; then install_bls; else install_grub; fi
umount --lazy root/proc root/dev

# Create the file systems. The tools take sizes in KiB, which is half the number of sectors.
mkfs.vfat -C esp.raw $(((boot - esp) / 2)) >/dev/null
mcopy -s -i esp.raw esp/* ::
write_at $((esp * 512)) <esp.raw
if [ -n "$boot_line" ]; then
    mke2fs -q -t ext4 -U "$boot_uuid" -L BOOT -E offset=$((boot * 512)) -d root/boot disk.raw $(((root - boot) / 2))k
    rm -r root/boot/*
fi
echo "$(grep -c '^Package: ' root/var/lib/dpkg/status) packages" >&2
if [ $root_type = btrfs ]; then
    truncate -s $(((end - root) * 512)) root.raw
    mkfs.btrfs -q -U "$root_uuid" --rootdir root root.raw
    write_at $((root * 512)) <root.raw
else
    mke2fs -q -t ext4 -U "$root_uuid" -E offset=$((root * 512)) -d root disk.raw $(((end - root) / 2))k
fi
qemu-img convert ${compress:+-c} -O qcow2 disk.raw disk.qcow2
