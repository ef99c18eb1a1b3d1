# shellcheck shell=sh
# Fills the root file system with the file $1 until $2 MiB are left. If that is 0, the last $3 MiB are written rather
# than reserved, because a file system refuses to reserve all of its blocks (ext4 keeps 16 MiB, its s_resv_clusters).
file=$1 left_mib=$2 written_mib=$3
# %f counts all free blocks, and %a those for ordinary users (statfs(2)).
if [ "$left_mib" = 0 ]; then blocks=%f; else blocks=%a written_mib=0; fi

# The space of a removed file only becomes free when the removal is synced.
free_bytes() {
    sync -f /
    echo $(($(stat -f -c "$blocks * %S" /)))
}

umask 077
rm -f "$file"
reserved=$(($(free_bytes) - (left_mib + written_mib) * 1048576))
[ $reserved -le 0 ] || fallocate -l $reserved "$file" || exit 1
[ "$left_mib" -gt 0 ] || dd if=/dev/zero of="$file" bs=64k oflag=append conv=notrunc status=none 2>/dev/null

free_mib=$(($(free_bytes) / 1048576))
[ $free_mib -le $((left_mib + 16)) ] || { echo "$free_mib MiB are left" >&2 && exit 1; }
