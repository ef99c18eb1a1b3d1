# shellcheck shell=sh
# Lends standard input and output to the spare agent (spare.py) in the directory $1, and ends when the spare does.
[ -p "$1/spare-calls" ] || exit 1
# Opening a FIFO for both reading and writing does not block, even if the spare has died.
# shellcheck disable=SC2094
exec 3<>"$1/spare-lifeline" 4<"$1/spare-lifeline" 3>&- 5<&0 6>&1
echo $$ 1<>"$1/spare-calls"
read -r _ <&4 || :
