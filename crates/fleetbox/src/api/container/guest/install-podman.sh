# shellcheck shell=sh
# Installs podman with the guest's package manager, as root.
set -e
if command -v apt-get >/dev/null; then
    export DEBIAN_FRONTEND=noninteractive
    apt-get -qq update
    apt-get -qq -o DPkg::Lock::Timeout=300 install --no-install-recommends podman crun
    apt-get clean
else
    dnf -qy install podman
fi
