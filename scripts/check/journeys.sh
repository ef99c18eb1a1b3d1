# shellcheck shell=bash
# The suites that CI runs after ./check. Together they take every main feature to a real guest.

LOCAL_JOURNEYS="($(modules journeys) - $(modules journeys::{over_ssh,over_kubernetes,like_docker,with_docker,with_etcd,with_many_boots}))"

get_journey_tools() {
    get_virtiofsd
    get_other_kernel
    scripts/container-images "$tools/containers" tools awkward
}

suite_journeys() {
    attempt get_journey_tools
    attempt get_python_linters
    get_default_guest
    attempt get_small_guest
    export FLEETBOX_REQUIRE=fake,qemu TEST_KERNEL=$tools/kernel TEST_ARCHIVES=$tools/containers
    # Two lanes share the processors, so that none is idle while a step waits for its last boot.
    local others=() threads=$((threads / 2 + 1))
    beside run_journeys
    attempt test_features
    beside test_crash_cases
    attempt test_team
    attempt test_without_root
    gather
}

run_journeys() {
    step 'the journeys'
    PYTHONPATH=$PWD/python:$tools/linters attempt nextest journeys "$LOCAL_JOURNEYS" --run-ignored all
}

test_crash_cases() {
    step 'crash tests in guests with systemd'
    attempt libtest crash-combined scripts/crash-cases "$fleetbox" combined h23 h24
    nextest doctor-crash "$(modules commands::doctor::features)" --run-ignored all
}

test_features() {
    step 'the other tests on real guests'
    nextest features "$FEATURES"
    test_again_on_qemu features "$FEATURES"
}

test_team() {
    step 'the workspace of a team'
    get_coverage || left_out coverage 'cargo-llvm-cov is not installed'
    FLEETBOX_REQUIRE=qemu PATH=${fleetbox%/*}:$PATH libtest team examples/team/test debian_12

    step 'one golden snapshot for all processes'
    local booted
    FLEETBOX_HOME=$results/state FLEETBOX_BACKEND=fake FLEETBOX_REQUIRE=fake \
        nextest attribute "binary_id(fleetbox::it) & $(modules attribute)" --status-level fail
    booted=$(grep -c 'once to save a snapshot' "$results/attribute.xml" || true)
    [ "$booted" = 1 ] || { say "$booted VMs booted to be ready for others, not 1" && false; }
}

test_without_root() {
    step 'the scenarios on fake, without root'
    # An empty state directory has no images, which would be copied.
    export FLEETBOX_HOME=$results/empty FLEETBOX_BACKEND=fake FLEETBOX_REQUIRE=fake
    if [ "$(id -u)" = 0 ] && scripts/sandbox --desktop /bin/true && scripts/sandbox /bin/true; then
        libtest desktop scripts/other-hosts desktop
        libtest container scripts/other-hosts container
    else
        left_out 'the scenarios of other users' 'only root makes their sandboxes'
    fi
}

# on_host KIND NAME FILTERSET [SHELL_LINE]: runs tests on scripts/KIND-host, after the line.
on_host() {
    step "$2, over $1"
    if [ "$(id -u)" != 0 ] || { [ "$1" = kubernetes ] && ! command -v micromamba >/dev/null; }; then
        left_out "$2 over $1" 'they need root, and Kubernetes needs micromamba'
        return
    fi
    local through=("scripts/$1-host" "$fleetbox" sh -ec "${4:-:}"'; exec "$@"' sh)
    FLEETBOX_HOME=$results/caller nextest "$2-$1" "$3" --status-level fail --run-ignored all
}

# fakes_on_host KIND NAME FILTERSET [SHELL_LINE]
fakes_on_host() { FLEETBOX_BACKEND=fake FLEETBOX_REQUIRE=fake on_host "$@"; }

HOST_SCENARIOS="($SCENARIOS - $(modules conformance::{hardened,guards}))"

guests_over_ssh() {
    get_python_linters
    scripts/container-images "$tools/containers" tools
    # shellcheck disable=SC2016
    local restore='mkdir -m 700 ~lab/.fleetbox
        scripts/pack-cache "$TEST_STATE" debian-12 debian-12-small | tar -xC ~lab/.fleetbox
        chown -R lab: ~lab/.fleetbox'
    TEST_ARCHIVES=$tools/containers PYTHONPATH=$PWD/python:$tools/linters FLEETBOX_REQUIRE=qemu on_host ssh guests \
        "$(modules journeys::over_ssh) | test(=conformance::snapshots::a_fork_goes_on_where_it_was_saved)" "$restore"
}

suite_hosts() {
    get_default_guest
    get_small_guest
    export TEST_STATE=$FLEETBOX_HOME
    # These expect "not found", which no host list answers while one of its hosts is down.
    local absent
    absent=$(modules conformance::{clusters,ends,snapshots})
    attempt guests_over_ssh &
    local guests=$!
    attempt fakes_on_host ssh one-down "$HOST_SCENARIOS - $absent" 'export FLEETBOX_HOST=ssh://down,ssh://lab,ssh://lab2'
    attempt fakes_on_host kubernetes pods "$(modules conformance::clusters {remote,journeys}::over_kubernetes) - test(::setup_)"
    wait "$guests"
    attempt fakes_on_host ssh fakes "$absent | $(modules remote::over_ssh) - test(::setup_)" 'export FLEETBOX_HOST=ssh://lab,ssh://lab2'
}
