# shellcheck shell=sh
# Prints the journal's new lines since the cursor in the first argument, and then the new cursor.
look() {
    text=$(journalctl -q -b -o short --no-pager --show-cursor ${1:+"--after-cursor=$1"} | tail -c 8000000)
    case $text in
    ''|'-- cursor: '*) ;;
    *) printf '%s\n' "$text"; exit 0;;
    esac
}
