#!/bin/sh
# Builds the module for one kernel and tests it in a VM. docs/src/modules.md explains it.
#
#   test.sh HEADERS [OPTION...]
#
# HEADERS is the kernel's build directory. The options are for `fleetbox run`, such as --kernel.
set -eu
headers=$1
shift
build=$(mktemp -d)
trap 'rm -rf "$build"' EXIT
cp "$(dirname "$0")/Kbuild" "$(dirname "$0")/greeting.c" "$build"
make -s -C "$headers" M="$build" modules

fleetbox run --lean --modules "$build" --kernel-args slub_debug=FZP --strict-health --command-timeout 2m -u root "$@" \
    'modprobe greeting name=developer && grep "hello, developer" /proc/greeting && rmmod greeting'
