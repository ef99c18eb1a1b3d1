# shellcheck shell=sh disable=SC2231
# The last step. It removes all traces of the build (host names, keys, apt's state) and packs the root as ext4.
set -eu
umask 022
exec 3>&1 >&2
partuuid=$1 blocks=$2
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 143' TERM INT HUP
root=$work/root
mkdir "$root"
# Device nodes are left out: a user namespace may not make them, and the kernel brings its own /dev.
tar -C "$root" --exclude='./dev/*' --numeric-owner --xattrs --xattrs-include='*' -xf -
cd "$root"
echo "PARTUUID=$partuuid / ext4 rw,discard,errors=remount-ro 0 1" >etc/fstab
echo 'LANG=C.UTF-8' >etc/default/locale
echo 'localhost' >etc/hostname
printf '127.0.0.1\tlocalhost\n::1\t\tlocalhost ip6-localhost ip6-loopback\n' >etc/hosts
: >etc/machine-id
rm -f var/lib/dbus/machine-id var/lib/systemd/random-seed etc/ssh/ssh_host_*
rm -f etc/apt/apt.conf.d/99mmdebstrap etc/resolv.conf
ln -s ../run/systemd/resolve/stub-resolv.conf etc/resolv.conf
for kind in list sources; do
    for file in etc/apt/sources.list.d/*fleetbox-*.$kind; do
        if [ -e "$file" ]; then mv "$file" etc/apt/sources.list.d/debian.$kind; fi
    done
done
rm -rf var/lib/apt/lists/* var/cache/apt/*.bin var/cache/apt/archives/*.deb var/log/apt/* \
    var/log/dpkg.log var/log/bootstrap.log var/log/alternatives.log var/cache/ldconfig/aux-cache
mkdir -p var/lib/apt/lists/partial var/cache/apt/archives/partial
cd /
# The file system has only features that the oldest supported kernel knows, and needs no work at the first boot.
mke2fs -q -t ext4 -L root -m 1 -O ^orphan_file,^metadata_csum_seed \
    -E lazy_itable_init=0,lazy_journal_init=0 -d "$root" "$work/fs" "${blocks}k"
rm -rf "$root"
dd if="$work/fs" bs=64K conv=sparse,notrunc status=none >&3
