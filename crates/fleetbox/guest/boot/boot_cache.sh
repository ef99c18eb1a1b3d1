# shellcheck shell=sh disable=SC2154
# This is /conf/param.conf, which initramfs-tools sources after each of its scripts. Once the root is mounted, it unpacks
# the boot caches there. If a step fails, the guest computes them as usual.
if [ -f /fleetbox-boot-cache.tar ] && [ -d "$rootmnt/etc" ] && mount -o remount,rw "$ROOT" "$rootmnt"; then
    chroot "$rootmnt" /bin/tar --extract --skip-old-files --numeric-owner --file - </fleetbox-boot-cache.tar
    [ "$readonly" != y ] || mount -o remount,ro "$ROOT" "$rootmnt"
    mv /fleetbox-boot-cache.tar /fleetbox-boot-cache.done
fi
