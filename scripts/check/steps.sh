# shellcheck shell=bash
# Runs the steps of ./check, times them, and cleans up after them.

step() { printf '\n== %s (at %d:%02d)\n' "$*" $((SECONDS / 60)) $((SECONDS % 60)); }

# left_out WHAT WHY: notes what is not done, for the last lines.
left_out() { echo "left out: $1: $2" >>"$results/left-out"; }

# attempt FUNCTION...: runs a step. Its failure fails the check, but the other steps go on.
attempt() {
    # The first words identify a step. A filterset among them would only clutter the summary.
    local began=$SECONDS name=${*:1:3}
    name=${name%%[(/]*}
    # In a condition, such as the left side of ||, the step would go on after a command that fails.
    (set -e && "$@") <&0 &
    wait $! || echo "$name" >>"$results/failed-steps"
    note_time "$began" "$name"
}

# note_time BEGAN STEP
note_time() { echo "$((SECONDS - $1)) $2" >>"$results/step-times"; }

# beside FUNCTION: starts a step that keeps one processor busy. Its output is shown by `gather`.
beside() {
    attempt "$1" >"$results/$1.beside" 2>&1 &
    others+=("$!:$1")
}

# when_idle FUNCTION: starts a step with the lowest priority. The part that needs its result runs it again, and reports
# any failure then.
when_idle() {
    (
        renice --priority 19 --pid $BASHPID
        "$1"
    ) >/dev/null 2>&1 &
}

gather() {
    local other
    for other in ${others[@]+"${others[@]}"}; do
        wait "${other%%:*}"
        cat "$results/${other#*:}.beside"
    done
    others=()
}

# Tests start detached VMs, which init would adopt. This replaces the script with one that adopts them itself, so that an
# interrupt can find them.
adopt_orphans() {
    if is_mac || [ "${CHECK_ADOPTER:-}" = $$ ]; then return; fi
    exec env CHECK_ADOPTER=$$ SECONDS=$SECONDS python3 scripts/check/orphans.py adopt "$@"
}

finish() {
    local status=$?
    set +e
    trap '' INT TERM HUP
    # Steps in the background do not hear Ctrl-C.
    [ "$status" -lt 128 ] || python3 scripts/check/orphans.py end $$
    step 'the result'
    python3 scripts/check/count.py "$results" "$status" "$reports"
    status=$?
    rm -rf "$results"
    exit "$status"
}
