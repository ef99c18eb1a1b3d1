# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# One boot of a derived image with a dead package source, user data, sizes, extra devices, a fixture and live mounts.
. "$(dirname "$0")/expect.sh"

if [ $# = 0 ]; then
    image=journey-$$
    build=(fleetbox image build --file recipe --as "$image" --memory 1G)
    echo "$image" >version
    printf 'from debian-12\nrun echo "$((6 * 7)) is wrong"; false\n' >recipe
    exits 4 "${build[@]}"
    prints '42 is wrong'
    mkdir files && cp version "$JOURNEYS/aged-sources.sh" files
    printf '%s\n' 'from debian-12' 'copy files /opt/files' \
        'run cp /etc/machine-id /opt/builder && sh -e /opt/files/aged-sources.sh && apt-get update' >recipe
    exits 0 "${build[@]}"
    skipped="skipping a package source: The repository 'http://127.0.0.1:8404/debian old-backports Release'"
    prints "$skipped"
    trap 'fleetbox image rm --force "$image"' EXIT

    mkdir live frozen
    echo 'from the host' >disk.raw
    truncate -s 64M disk.raw
    exits 0 fleetbox test --image "$image" --cpus 1 --memory 512 --disk 21G --tpm --packages greeting \
        --nic back:mtu=9000 --fixture "files:/srv/a b" \
        --user-data "$JOURNEYS/user-data.yaml" --run-once 'cp /opt/files/version /opt/seen' \
        --add-disk given:file=disk.raw --add-disk blank:128M,bus=scsi --mount live:/live --mount frozen:/frozen:ro \
        -- bash "$0" inside
    prints 'no-such-program: not found' "$skipped"
    exit
fi

# guest_prints COMMAND OUTPUT
guest_prints() {
    local printed
    printed=$(fleetbox ssh vm "$1")
    [ "$printed" = "$2" ] || fail "$1 prints \"$printed\" instead of \"$2\""
}

guest_prints 'cat /opt/seen' "$(cat version)"
guest_prints 'dpkg-query -Wf \${db:Status-Status} greeting; ls /usr/local/sbin' installed
guest_prints 'sort -u /opt/builder /etc/machine-id | wc -l' 2
guest_prints 'echo $(stat -c %U /etc/greeting) $(cat /etc/greeting)' 'alice grüße'
guest_prints 'sudo head -n 1 /dev/disk/by-id/virtio-given' 'from the host'
guest_prints 'lsblk -dnro SIZE /dev/sda' 128M
guest_prints 'cat /sys/class/tpm/tpm0/tpm_version_major' 2
# The kernel and the firmware keep some memory for themselves.
guest_prints 'set -- $(grep MemTotal /proc/meminfo); echo $(nproc) $(($2 > 384 * 1024 && $2 <= 512 * 1024))' '1 1'
guest_prints 'echo $(lsblk -dnro SIZE /dev/vda) $(df -BG --output=size /)' '21G 1G-blocks 21G'
guest_prints 'ip -4 address | grep -A 2 "mtu 9000" | grep -c "inet "' 1
guest_prints 'cd "/srv/a b"; ! sudo touch new 2>/dev/null && cat version' "$(cat version)"

for text in first 'a longer edit'; do
    echo "$text" | tee live/in >frozen/in
    guest_prints 'cp /live/in /live/out && cat /frozen/in' "$text"
    cmp live/in live/out
done
guest_prints 'sudo mount -o remount,rw /frozen; sudo touch /frozen/out; ls /frozen' in
