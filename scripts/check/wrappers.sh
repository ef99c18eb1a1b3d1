# shellcheck shell=bash
# Functions that run a command, usually nextest, in some setting. The command follows the arguments that are named here.

# on_backend BACKEND
on_backend() { FLEETBOX_BACKEND=$1 FLEETBOX_REQUIRE=$1 "${@:2}"; }

with_command() { PATH=${fleetbox%/*}:$PATH "$@"; }

with_plugin() { PYTHONPATH=$PWD/python:$tools/linters "$@"; }

with_empty_state() { FLEETBOX_HOME=$scratch/state "$@"; }

# Guests get a user's egress policy, in a network namespace from which they reach nobody.
with_default_egress() { FLEETBOX_EGRESS='' unshare --net sh -ec 'ip link set lo up; exec "$@"' sh "$@"; }

served() { scripts/served "$fleetbox" "$@"; }

# on_host KIND: uses scripts/KIND-host, where KIND is ssh or kubernetes.
on_host() { with_empty_state "scripts/$1-host" "$fleetbox" "${@:2}"; }

# on_host_after KIND SHELL_LINE
on_host_after() { on_host "$1" sh -ec "$2"'; exec "$@"' sh "${@:3}"; }

# shellcheck disable=SC2016
over_ssh_with_cache() {
    on_host_after ssh 'mkdir -m 700 ~lab/.fleetbox
        scripts/pack-cache "$TEST_STATE" debian-12-small | tar -xC ~lab/.fleetbox
        chown -R lab: ~lab/.fleetbox' "$@"
}

# on_host_with_image KIND
# shellcheck disable=SC2016
on_host_with_image() {
    IMAGE=$(image_path debian-12-small) on_host_after "$1" 'fleetbox image import "$IMAGE" debian-12' "${@:2}"
}

# with_release COMMIT
with_release() {
    install -Ds "$("$xtask" releases build "$1")" "$scratch/released/fleetbox"
    RELEASED=$scratch/released/fleetbox "${@:2}"
}

# with_stand_in NAME: that stand-in becomes the default image.
with_stand_in() {
    with_empty_state "$fleetbox" image import "target/stand-in/$1.qcow2" debian-12
    with_empty_state "${@:2}"
}

# with_qemu SUITE: uses the QEMU of that Debian suite.
with_qemu() {
    "$tools/qemu-$1/qemu-system-x86_64" --version
    export TEST_QEMU_MANUAL=$tools/qemu-$1/usr/share/doc/qemu-system-common
    FLEETBOX_QEMU=$tools/qemu-$1/qemu-system-x86_64 FLEETBOX_MONITOR_FILES=$tools/qemu-$1 "${@:2}"
}

# like_a_mac HELPER: that program stands in for Virtualization.framework.
like_a_mac() { FLEETBOX_HELPER=$1 FLEETBOX_NAMESPACES=off FLEETBOX_NETWORK=switch FLEETBOX_REQUIRE=vz "${@:2}"; }

# on_vz MODES: scripts/emulated-vz takes its modes from its file name.
on_vz() {
    cp -p scripts/emulated-vz "$tools/vz.$1"
    FLEETBOX_DATAGRAM_PORTS=1 FLEETBOX_BACKEND=vz like_a_mac "$tools/vz.$1" "${@:2}"
}

# Fails unless the tests, which all ask for the same VM, have shared one golden snapshot.
boots_once() {
    local booted
    "$@"
    booted=$(grep -c 'once to save a snapshot' "$junit" || true)
    [ "$booted" = 1 ] || { say "$booted VMs booted to be ready for others, not 1" && false; }
}

# Prints the path of the library's integration tests.
library_tests() {
    python3 -c 'import json, sys; print(json.load(sys.stdin)["rust-binaries"]["fleetbox::it"]["binary-path"])' <"$reports/binaries.json"
}

# nested OPTION...: runs `xtask nested`, by default with a QEMU that is new enough for it.
nested() {
    export FLEETBOX_REQUIRE=qemu,cloud-hypervisor
    if [ -n "${FLEETBOX_QEMU:-}" ]; then "$xtask" nested "$@"; else with_qemu sid "$xtask" nested "$@"; fi
}
