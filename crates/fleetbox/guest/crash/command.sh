# shellcheck shell=sh
# Runs a user's setup, workload or check ($2) at the mount point ($1). A workload gets the paths for its output in $3 and $4.
if [ $# = 4 ]; then
    exec >"$3" 2>"$4"
    # Standard output is a terminal, but nobody is there to read colours or to close a pager.
    export TERM=dumb PAGER=cat
else
    exec 2>&1
fi
# The login user may not enter a service's private directory.
if [ -x "$1" ]; then cd "$1"; else cd /; fi || exit
set -e
eval "set --; $2"
