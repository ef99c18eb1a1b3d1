# shellcheck shell=bash
# The course of ./check: its arguments, its steps, and its last lines.

# shellcheck source=/dev/null
. scripts/prepare.sh
. scripts/check/tools.sh
. scripts/check/lints.sh
. scripts/check/tests.sh
. scripts/check/parts.sh

crates=(--workspace --all-features)
# xtask, and the features for fuzzing and measuring, are for Linux.
if is_mac; then crates=(--package 'fleetbox*' --features unstable-fake); fi

step() { printf '\n== %s (at %d:%02d)\n' "$*" $((SECONDS / 60)) $((SECONDS % 60)); }

# left_out WHAT WHY: notes what is not done, for the last lines.
left_out() { echo "left out: $1: $2" >>"$results/left-out"; }

# attempt FUNCTION...: runs a step. Its failure fails the check, but the other steps go on.
attempt() {
    # In a condition, such as the left side of ||, the step would go on after a command that fails.
    (set -e && "$@") <&0 &
    wait $! || echo "$*" >>"$results/failed-steps"
}

# beside FUNCTION: starts a step that keeps one processor busy. Its output is shown by `gather`.
beside() {
    attempt "$1" >"$results/$1.beside" 2>&1 &
    others+=("$!:$1")
}

gather() {
    local other
    for other in ${others[@]+"${others[@]}"}; do
        wait "${other%%:*}"
        cat "$results/${other#*:}.beside"
    done
    others=()
}

# descendants PID: prints the processes below this one.
descendants() {
    local child
    for child in $(pgrep -P "$1"); do
        echo "$child"
        descendants "$child"
    done
}

finish() {
    local status=$? running
    set +e
    # Steps in the background do not hear Ctrl-C.
    running=$(descendants $$)
    # shellcheck disable=SC2086
    [ "$status" -lt 128 ] || kill $running 2>/dev/null
    step 'the result'
    python3 scripts/check/count.py "$results" "$status"
    status=$?
    rm -rf "$results"
    exit "$status"
}

refuse() {
    say "error: $1"
    say 'hint: ./check --help lists the options and parts'
    exit 2
}

main() {
    local quick='' whole='' parts=() part
    while [ $# != 0 ]; do
        case $1 in
        # prepare.sh reads it.
        --yes) ;;
        --quick) quick=1 ;;
        --full) whole=1 parts=("${PARTS[@]}") ;;
        --part)
            [[ " ${PARTS[*]} " = *" ${2:-} "* ]] || refuse "there is no part \"${2:-}\""
            parts+=("$2")
            shift
            ;;
        -h | --help) exec sed -n '2,/^set/s/^# \{0,1\}//p' check ;;
        *) refuse "unknown argument \"$1\"" ;;
        esac
        shift
    done
    [ -z "$quick" ] || [ ${#parts[@]} = 0 ] || refuse '--quick goes with neither --part nor --full'
    [ ${#parts[@]} != 0 ] || whole=1

    if is_mac && [ -z "$quick" ]; then
        refuse "on a Mac only --quick runs; 'fleetbox doctor --boot' tests real machines there"
    fi

    prepare "$quick"
    results=$(mktemp -d)
    others=()
    trap finish EXIT
    trap 'exit 130' INT TERM
    if [ -n "$quick" ]; then
        check_quickly
        left_out 'real machines, the documentation, the API of the releases' './check runs them'
        return
    fi
    if [ -n "$whole" ]; then check_all; else build; fi
    for part in ${parts[@]+"${parts[@]}"}; do
        # This part waits for one boot after the other.
        if [ "$part" = hardened ] && [ ${#parts[@]} != 1 ]; then beside part_hardened; else attempt "part_$part"; fi
    done
    gather
    [ ${#parts[@]} != 0 ] || left_out "the parts ${PARTS[*]}" './check --part NAME runs one'
}

build() {
    step build
    # Each later step finds the library compiled. `--bins` alone would compile it with other features.
    cargo build --locked "${crates[@]}" --all-targets
}

check_quickly() {
    check_sources
    build
    attempt check_code
    attempt test_without_machines
    attempt test_scenarios_on fake
    attempt test_served fake
    attempt test_datagram_ports
    attempt test_pytest_plugin
}

check_all() {
    check_sources
    build
    # Building an image leaves a processor idle much of the time.
    beside get_test_images
    attempt check_code
    attempt check_documentation
    attempt check_releases
    gather
    # A lint that fails is told now, not after the machines.
    [ ! -e "$results/failed-steps" ] || exit 1
    attempt test_scenarios_on fake
    attempt test_served fake
    attempt test_datagram_ports
    attempt test_pytest_plugin
    beside test_as_others
    attempt test_features
    gather
}
