# shellcheck shell=sh
# wrap_apt.sh TEXT on|off|for-cloud-init: puts TEXT, which is apt.sh, before the real programs on PATH, or removes it.
text=$1
[ -x /usr/bin/apt-get ] && cd /usr/local/sbin || exit 0

add() {
    # The image's own wrapper stays in charge.
    [ ! -e "$1" ] && [ ! -e "../bin/$1" ] && printf %s "$text" >"$1" && chmod 755 "$1"
}

case $2 in
on) for name in apt apt-get; do add $name; done ;;
off) for name in apt apt-get; do printf %s "$text" | cmp -s - $name && rm $name; done ;;
for-cloud-init)
    [ -e /var/lib/cloud/instance/sem/config_package_update_upgrade_install ] || { add apt-get && : >apt-get.once; }
    ;;
esac
exit 0
