# shellcheck shell=sh disable=SC2015,SC2016
# Lets a guest with a virtio console (device 3) write `$0` there as the last thing before a reboot
# (systemd-shutdown(8)).
grep -qsx 0x0003 /sys/bus/virtio/devices/*/device || exit 0
hook=/lib/systemd/system-shutdown/fleetbox
mkdir -p ${hook%/*} &&
    printf '#!/bin/sh\n[ "$1" != reboot ] || { sync; echo "%s" >/dev/hvc0; }\n' "$0" >$hook && chmod 755 $hook || true
