# shellcheck shell=sh
# Installs packages with the guest's package manager, as root.
set -e
if command -v apt-get >/dev/null; then
    export DEBIAN_FRONTEND=noninteractive
    apt-get -qq update
    apt-get -qq -o DPkg::Lock::Timeout=300 install --no-install-recommends "$@"
    apt-get clean
else
    dnf -qy install "$@"
fi
