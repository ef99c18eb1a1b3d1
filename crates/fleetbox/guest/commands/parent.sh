# shellcheck shell=bash
# The login shell runs this, and stays as the parent of a command. sshd names only some signals, but a parent can exit with
# 128 plus the number of any.
#
# The command's text is the first $1 bytes of standard input. As an argument it would stay visible in this process, and
# `pgrep -f server` would always find itself. Comment lines are removed for the same reason.
case $0 in
bash | */bash) ;;
# Other shells have no job control without a terminal, so they become the command.
*) eval "$(dd bs=1 count="$1" 2>/dev/null)"; exit 255 ;;
esac
LC_ALL=C IFS='' read -rN "$1" _t || exit 255
# bash would print the name of the signal.
exec 3>&2 2>/dev/null
# Job control lets the command keep its input and SIGINT, and makes it lead a process group, as it does under sshd.
set -m
{ exec 2>&3 3>&-; eval "$_t"; } &
set +m
# A signal for the command goes to its whole session.
trap '' HUP INT QUIT TERM USR1 USR2
exec <&- >&- 3>&-
wait $!
