# shellcheck shell=bash source-path=SCRIPTDIR
# A publisher has removed the pinned debian-12, and only has a current image. A local server stands in for its site.
. "$(dirname "$0")/expect.sh"

latest=site/images/cloud/bookworm/latest
file=debian-12-genericcloud-amd64.qcow2
[ "$(uname -m)" = x86_64 ] || file=debian-12-generic-arm64.qcow2
mkdir -p $latest
raw=$(fleetbox image pull debian-12 | cut -d ' ' -f 2-)
qemu-img convert -f raw -O qcow2 "$raw" $latest/$file

python3 -u -m http.server --bind 127.0.0.1 --directory site 0 >server.log 2>&1 &
server=$!
trap 'kill $server' EXIT
eventually grep -q 'port [0-9]' server.log
port=$(sed -n 's/.* port \([0-9]*\) .*/\1/p' server.log)
export FLEETBOX_HOME=$PWD/state FLEETBOX_MIRROR=http://127.0.0.1:$port

is_cached() { [ -n "$(find state/cache/images -type f -size +0)" ]; }

# refuses TEXT: no VM starts, for that reason, and nothing is cached.
refuses() {
    exits 255 fleetbox run -- true
    prints "$@"
    ! is_cached || fail "something was cached"
}

refuses "is no longer published" SHA512SUMS "404 Not Found"
echo '<!doctype html><p>Please log in' >$latest/SHA512SUMS
refuses "is an HTML page"
echo "$(printf '%0128d' 0)  other.qcow2" >$latest/SHA512SUMS
refuses "has no valid checksum for $file"
echo "$(printf '%0128d' 0)  $file" >$latest/SHA512SUMS
refuses "was expected"

# This address reaches the same server, but stands for another host, since it is no loopback address.
FLEETBOX_MIRROR=http://0.0.0.0:$port refuses "uses plain http"

# Some editors begin a file with a byte order mark.
(cd $latest && printf '\xef\xbb\xbf' && sha512sum $file) >$latest/SHA512SUMS

# A host without Debian's tools, such as a Mac, is not told to build the image.
exits 3 env PATH=/nonexistent FLEETBOX_PINNED_ONLY=1 "$(command -v fleetbox)" image pull debian-12
prints "unset FLEETBOX_PINNED_ONLY" "fleetbox image import"

exits 0 fleetbox image pull debian-12
[ "$(grep -c "fetching the current image" output)" = 1 ] || fail "the replacement is not mentioned once"
is_cached || fail "the image is cached elsewhere"
# The other journeys boot this very disk, which saves a boot here.
cmp "$raw" "$(fleetbox image pull debian-12 | cut -d ' ' -f 2-)"

requests=$(wc -l <server.log)
exits 0 fleetbox image pull debian-12
! grep -q "current image" output || fail "the replacement is mentioned again"
[ "$(wc -l <server.log)" = "$requests" ] || fail "the server was asked again"
exits 0 fleetbox image pull --refresh debian-12
prints "keeping its replacement"
[ "$(wc -l <server.log)" -gt "$requests" ] || fail "a refresh did not ask for the pinned image"
exits 255 env FLEETBOX_PINNED_ONLY=1 fleetbox run -- true
prints "is no longer published"

if [ "${1:-}" = all ]; then
    exits 0 fleetbox run --cold --memory 1G -- cat /etc/debian_version
    prints "12."
fi
