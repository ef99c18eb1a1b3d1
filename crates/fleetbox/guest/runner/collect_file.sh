# shellcheck shell=sh
# Prints the kind of a file, if it exists. If the user cannot read all of it, this copies it to `$2`, and says so.
set -e
path=$1
if [ ! -e "$1" ] || [ "$(find -H "$1" ! -type l ! -readable -print -quit)" ]; then
    sudo -n test -e "$1" || exit 0
    sudo -n sh -ec 'cp -aH "$1" "$2"; chown -hR "$0" "$2"' "$(id -u)" "$1" "$2"
    path=$2; echo copied
fi
if [ -d "$path" ]; then echo directory; else echo file; fi
