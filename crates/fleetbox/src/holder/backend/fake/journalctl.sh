# shellcheck shell=sh
# `journalctl` shows the file `journal` that a test writes into the guest's home.
from=0 show='' lines=0
for word; do
    case $word in
    --show-cursor) show=y;;
    --cursor=* | --after-cursor=*) from=${word#*=line=};;
    esac
done
if [ -e "$HOME/journal" ]; then
    while read -r line; do
        lines=$((lines + 1))
        [ "$lines" -le "$from" ] || printf '%s\n' "$line"
    done <"$HOME/journal"
fi
[ -z "$show" ] || echo "-- cursor: line=$lines"
