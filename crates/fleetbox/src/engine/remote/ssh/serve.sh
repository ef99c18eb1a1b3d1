#!/bin/sh
# Runs on the host: starts an engine of the caller's build, or reports the platform that needs one.
#
#   serve.sh BUILD any | DIGEST...
#
# The lines are joined with semicolons, so each must be a whole command.
unset SSH_AUTH_SOCK
build=$1
shift
stem=${FLEETBOX_HOME:-$HOME/.fleetbox}/bin/fleetbox-$build
serve() { for file; do [ -x "$file" ] && exec "$file" serve --stdio; done; }
for digest; do serve "$stem-$digest"; done
[ "$1" = any ] && serve "$stem"-*
[ "$1" = any ] && fleetbox version 2>/dev/null | grep -q "build $build" && exec fleetbox serve --stdio
echo "no fleetbox for $(uname -sm)" >&2
