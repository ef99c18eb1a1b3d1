#!/bin/sh
# reboot, poweroff, halt and shutdown in a lean guest. The real ones need systemd, unless they are forced.
[ ! -d /run/systemd/system ] || exec "/sbin/${0##*/}" "$@"
case ${0##*/}:$* in
reboot: | reboot:now | 'shutdown:-r now' | 'shutdown:now -r') kill -INT 1 ;;
poweroff: | halt: | halt:-p | shutdown:now | shutdown:-[hP]' now' | 'shutdown:now '-[hP]) kill -USR2 1 ;;
*) exec "/sbin/${0##*/}" "$@" ;;
esac
