# shellcheck shell=bash
# The course of ./check: its arguments, and the order of its steps.

. scripts/check/steps.sh
# Before the first command, this directive would hide all these files from shellcheck.
# shellcheck source=/dev/null
. scripts/prepare.sh
. scripts/check/tools.sh
. scripts/check/lints.sh
. scripts/check/tests.sh
. scripts/check/journeys.sh
. scripts/check/parts.sh

crates=(--workspace --all-features)
# xtask, and the features for fuzzing and measuring, are for Linux.
if is_mac; then crates=(--package 'fleetbox*' --features unstable-fake); fi

refuse() {
    say "error: $1"
    say 'hint: ./check --help lists the options and parts'
    exit 2
}

main() {
    local arguments=("$@") quick='' tests='' lints='' prefetch='' suites='' suite
    while [ $# != 0 ]; do
        case $1 in
        # prepare.sh reads it.
        --yes) ;;
        --quick) quick=1 ;;
        --lints) lints=1 ;;
        --prefetch) prefetch=1 ;;
        --full) tests=1 lints=1 suites=$(suites_of "${PARTS[@]}") ;;
        --part)
            suites+=" $(suites_of "${2:-}")" || refuse "there is no part \"${2:-}\""
            shift
            ;;
        -h | --help) exec sed -n '2,/^set/s/^# \{0,1\}//p' check ;;
        *) refuse "unknown argument \"$1\"" ;;
        esac
        shift
    done
    [ -z "$quick" ] || [ -z "$lints$suites" ] || refuse '--quick cannot be combined with --lints, --part or --full'
    [ -z "$prefetch" ] || [ -z "$quick$lints$suites" ] || refuse '--prefetch can only be combined with --yes'
    [ -n "$lints$suites" ] || tests=1

    if is_mac && [ -z "$quick" ]; then
        refuse "on a Mac only --quick runs; 'fleetbox doctor --boot' tests real machines there"
    fi

    get_packages "$quick"
    adopt_orphans ./check ${arguments[@]+"${arguments[@]}"}
    prepare "$quick"
    results=$(mktemp -d)
    others=()
    trap finish EXIT
    trap 'exit 130' INT TERM HUP
    note_time 0 prepare
    # These take seconds, so their failure should not wait for the build.
    [ -z "$quick$lints" ] || check_sources
    [ -z "$prefetch" ] || when_idle get_journey_tools
    build
    [ -z "$prefetch" ] || when_idle get_small_image
    if [ -n "$quick" ]; then
        check_quickly
        return
    fi
    [ -z "$tests" ] || run_tests
    # A part begins by building its images, which leaves a processor idle.
    if [ -n "$lints" ] && [ -n "$suites" ]; then beside run_lints; elif [ -n "$lints" ]; then run_lints; fi
    for suite in $suites; do attempt "suite_$suite"; done
    gather
    [ -z "$prefetch" ] || wait
    [ -n "$lints$suites" ] || left_out "the lints, and the parts ${PARTS[*]}" './check --help describes them'
}

build() {
    step build
    local began=$SECONDS
    # Each later step finds the library compiled. `--bins` alone would compile it with other features.
    cargo build --locked "${crates[@]}" --all-targets
    note_time "$began" build
}

check_quickly() {
    attempt check_code
    attempt test_without_machines
    test_on_fakes
    left_out 'real guests' './check runs them'
    left_out 'the documentation, the API of the releases' './check --lints runs them'
}

run_tests() {
    # The image and its first boot keep one processor busy for minutes.
    beside get_default_guest
    attempt test_units
    test_on_fakes
    gather
    attempt test_main
}

run_lints() {
    attempt check_code
    attempt check_documentation
    attempt check_releases
}
