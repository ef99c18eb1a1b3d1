# shellcheck shell=sh
# Installs packages with the guest's package manager, as root. The first argument is the text of apt.sh.
set -e
tolerant_apt=$1
shift
if command -v apt-get >/dev/null; then
    export DEBIAN_FRONTEND=noninteractive
    sh -c "$tolerant_apt" apt-get -qq update
    apt-get -qq -o DPkg::Lock::Timeout=300 install --no-install-recommends "$@"
    apt-get clean
else
    dnf -qy install "$@"
fi
