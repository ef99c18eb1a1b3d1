#!/bin/sh
# Runs on the host: stores standard input as a binary, if it arrived whole and runs there.
#
#   install.sh NAME SHA256
#
# The lines are joined with semicolons, so each must be a whole command.
set -e
umask 77
dir=${FLEETBOX_HOME:-$HOME/.fleetbox}/bin
mkdir -p "$dir"
cd "$dir"
# The Go fleetbox keeps its fleetbox-helper here.
find . -name "fleetbox-[0-9a-fp]*" -atime +7 -delete
# serve.sh must not match a partial file.
new=fleetbox-partial.$$
trap 'rm -f "$new"' EXIT
cat >"$new"
echo "$2  $new" | sha256sum -c
chmod 755 "$new"
"./$new" version
mv "$new" "$1"
