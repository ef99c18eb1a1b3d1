# shellcheck shell=sh
# Prints the user's home, and for each directory whether it is free: no mount, and without files. It gives the free ones
# to the user, and opens the way to them, which may lead through `/root`.
pwd; exec sudo -n sh -ec 'for dir; do
    if [ -e "$dir" ] && { mountpoint -q "$dir" || [ "$(find "$dir/" -xdev -type f -print -quit)" ]; }; then echo taken; continue; fi
    install -d -o "$0" "$dir" || { echo taken; continue; }
    case $dir in /root/*) chmod o+x /root; esac
    echo free
done; touch -d "1 second ago" "$3/.before"' "$(id -u)" "$@"
