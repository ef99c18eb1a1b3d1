# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# Images from the host's real tools. It needs the daemon of scripts/with-docker, podman, buildah, umoci, skopeo and bsdtar.
. "$(dirname "$0")/expect.sh"
vm=(--image debian-12-small --cpus 1 --memory 1G)
printf '[storage]\ndriver="vfs"\ngraphroot="%s/store"\nrunroot="%s/run"\n' "$PWD" "$PWD" >storage.conf
# Debian has no buildx plugin.
export CONTAINERS_STORAGE_CONF=$PWD/storage.conf DOCKER_BUILDKIT=0
docker load -q -i "$TEST_ARCHIVES/tools.tar"

# Each builder adds a layer that creates, replaces and deletes files of the one before.
changes() {
    echo "cd $2; mkdir -p tree/$1/private; cd tree; rm -rf gone* replaced; mkdir replaced; touch replaced/$1 gone-$1;" \
        "cd $1; echo $1 >file; ln file hard; ln -s ../gone soft; mkfifo fifo; chown 70000:5 file private;" \
        "chmod 4750 file; chmod 1700 private; touch $(printf %0150d 0)"
}
mkdir context added
printf 'FROM tools:test\nUSER root\nRUN %s\n' "$(changes docker /)" >context/Dockerfile
docker build -q -t layered context
docker save -o docker.tar layered
working=$(buildah from -q docker-archive:docker.tar)
sh -ec "$(changes buildah "$(buildah mount "$working")")"
buildah commit -q "$working" oci:oci:latest
umoci unpack --image oci bundle
sh -ec "$(changes umoci bundle/rootfs)"
umoci repack --image oci bundle
sh -ec "$(changes bsdtar added)"
bsdtar -C added --format pax -cf added.tar tree/bsdtar tree/replaced/bsdtar
umoci raw add-layer --image oci added.tar
skopeo copy -q oci:oci:latest oci-archive:layered.tar
skopeo copy -q oci:oci:latest docker-archive:reference.tar:reference:latest
docker load -q -i reference.tar
list='find /tree -type d | sort | xargs stat -c "%N %A %u:%g"; find /tree ! -type d | sort | xargs stat -c "%N %A %u:%g %h %s"'
docker run --rm reference sh -c "$list" >expected
contains expected gone-umoci /tree/bsdtar/hard
fleetbox test "${vm[@]}" --container ./layered.tar -- fleetbox container exec vm sh -c "$list" >seen
diff -u expected seen

# `migrate` comes first, and uses the image that `web` builds under another spelling. An old, good image exists.
printf 'FROM tools:test\nCOPY migrate.sh /\n' >context/Dockerfile
echo true >context/migrate.sh
docker build -q -t app -t app:old context
echo 'echo broken migration; exit 1' >context/migrate.sh
cat >compose.yaml <<'END'
name: tools
services:
  web: {build: context, image: app, depends_on: {migrate: {condition: service_completed_successfully}}}
  migrate: {image: "app:latest", command: sh /migrate.sh}
END
FLEETBOX_CONTAINER_TOOL=podman exits 255 fleetbox test "${vm[@]}" --compose compose.yaml -- true
prints 'service migrate' 'broken migration'
echo 'RUN false' >>context/Dockerfile
exits 255 fleetbox test "${vm[@]}" --compose compose.yaml -- true
prints 'service web' 'cannot build'

# BuildKit stores a health check in an OCI image, where `podman image inspect` does not show it.
python3 "$JOURNEYS/add_health_check.py" oci 'echo never; exit 1'
podman tag "$(podman pull -q oci:oci:latest)" localhost/unhealthy
FLEETBOX_CONTAINER_TOOL=podman exits 255 fleetbox test "${vm[@]}" --container localhost/unhealthy --container-timeout 30s -- true
prints never 'health check ended'
