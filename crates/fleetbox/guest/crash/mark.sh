# shellcheck shell=sh
# `mark TEXT` adds a mark to a fleetbox crash test, and returns once the mark is recorded.
# It inherits no descriptor or variable, so it works under sudo and in a service.
mark() {
    _mark_text=$*
    # Each process waits on a FIFO of its own. Subshells share $$, but not /proc/self.
    IFS=' ' read -r _mark_id _ </proc/self/stat
    _mark_reply=/run/fleetbox-crash/replies/$_mark_id
    [ -p "$_mark_reply" ] || command -p mkfifo -m 666 "$_mark_reply" || return
    {
        printf '%s %s\0' "$_mark_id" "$_mark_text" >/run/fleetbox-crash/replies/requests && read -r _
    } <>"$_mark_reply"
}
