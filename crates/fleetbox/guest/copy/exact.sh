# shellcheck shell=sh
# Checks the destination of an exact copy in the guest, and creates its parents.
path=${1%"${1##*[!/]}"}
if [ -L "$path" ]; then
    printf '%s is a symbolic link\n' "$path" >&2
    exit 1
fi
mkdir -p -- "${path%/*}/" || exit
if [ "$(cd -P -- "$1" 2>/dev/null && pwd | tr -s /)" = / ]; then
    echo 'the destination is the root directory' >&2
    exit 1
fi
