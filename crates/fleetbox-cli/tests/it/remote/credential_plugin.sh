#!/bin/sh
# A kubectl credential plugin that asks for its token once, and then caches it.
set -e
cache=$FLEETBOX_HOME/token
if [ ! -e "$cache" ]; then
    stty -echo </dev/tty
    printf 'Code: ' >/dev/tty
    read -r token </dev/tty
    stty echo </dev/tty
    echo "$token" >"$cache"
fi
printf '{"apiVersion": "client.authentication.k8s.io/v1beta1", "kind": "ExecCredential", "status": {"token": "%s"}}' "$(cat "$cache")"
