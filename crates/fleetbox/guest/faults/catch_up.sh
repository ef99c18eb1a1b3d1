# shellcheck shell=sh
# Moves the clock towards the host's time `$1`, by at most `$2` seconds: a time server may have set it already, and a
# test may have moved it back.
now=$(date +%s) && behind=$(($1 - now))
[ "$behind" -le 0 ] || date -s "@$((now + (behind < $2 ? behind : $2)))"
