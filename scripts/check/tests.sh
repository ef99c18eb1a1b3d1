# shellcheck shell=bash
# The runs of tests in ./check. Each leaves its report in $results, for count.py.

# modules PATH...: prints the filterset for the tests in these modules, in any test binary.
modules() {
    local IFS='|'
    echo "test(/^($*)::/)"
}

SCENARIOS=$(modules conformance)
# The example's cases for another image. The suite `machines` runs them.
DEBIAN_13='(package(tallyd) & test(debian_13))'

# Every test that is not ignored belongs to one of four tiers. A new one runs in ./check, unless its module is named here.
# The unit tests run while the image is built, so those that need it wait for the main tier.
UNITS="(all() - kind(test) - $(modules holder::backend::block::guest_disk))"
# The suite `long`: tests that need a boot or several snapshots for a single guarantee.
SLOW="(kind(test) & (test(::slow::) | $(modules kernels conformance::{additions,snapshots::memory} \
    recipes::{crash,faults,plan,setup,snapshots,wireguard})))"
# That suite also runs these variations on features that CI already takes to a real guest.
VARIATIONS="(kind(test) & ($(modules recipes::{cases,commands,first,unit,waiting}) \
    | test(=conformance::lean::its_forks_make_a_cluster_and_revert) \
    | test(=conformance::snapshots::a_cluster_of_one_golden_snapshot_has_its_addresses) \
    | test(=conformance::snapshots::a_fork_goes_on_where_it_was_saved) \
    | test(=user_path::a_stock_system_is_healthy_also_two_days_later) \
    | test(=user_path::three_generations_of_forks_hit_no_start_limit)))"
# The part `journeys`, which CI runs.
FEATURES="(kind(test) & $(modules additions diagnose health like_local real recipes user_path waits \
    conformance::{boots,fixtures,guards,lean,net_faults,snapshots}) - $SLOW - $VARIATIONS)"
# That part also runs the tests of tallyd, with the script of their example.
MAIN="(all() - $UNITS - $SLOW - $VARIATIONS - $FEATURES - package(tallyd))"

# Guests often wait, so one test more than there are processors keeps all busy.
threads=$(($(getconf _NPROCESSORS_ONLN) + 1))

# nextest NAME FILTERSET [OPTION...]
nextest() {
    printf '[profile.default.junit]\npath = "%s"\nstore-success-output = true\n' "$results/$1.xml" >"$results/$1.toml"
    ${through[@]+"${through[@]}"} cargo nextest run --locked --cargo-quiet "${crates[@]}" --tool-config-file "check:$results/$1.toml" \
        --test-threads "$threads" --final-status-level fail -E "$2" "${@:3}"
}

# libtest NAME COMMAND...: runs a command whose tests report as those of `cargo test` do.
libtest() { "${@:2}" 2>&1 | tee "$results/$1.log"; }

test_without_machines() {
    step 'tests without machines'
    # An empty state directory has no image. The tests of the API would fetch one; all others download from local servers.
    local api='binary_id(fleetbox::it) | package(tallyd) | test(/^like_local::/)'
    export FLEETBOX_HOME=$results/state FLEETBOX_REQUIRE=fake
    nextest units "not ($api)" --status-level fail
    FLEETBOX_OFFLINE=1 nextest api "($api) - ($SCENARIOS)" --status-level fail
}

test_datagram_ports() {
    step 'the switch with the sockets of macOS'
    FLEETBOX_DATAGRAM_PORTS=1 nextest datagrams 'test(/^holder::net::switch::tests::/)' --status-level fail
}

# test_scenarios_on BACKEND
test_scenarios_on() {
    step "the scenarios on $1"
    FLEETBOX_BACKEND=$1 FLEETBOX_REQUIRE=$1 nextest "$1" "$SCENARIOS" --status-level fail
}

# test_served BACKEND
test_served() {
    step "the scenarios on $1, through serve"
    local through=(scripts/served "$fleetbox")
    FLEETBOX_BACKEND=$1 FLEETBOX_REQUIRE=$1 nextest "served-$1" "$SCENARIOS" --status-level fail
}

test_pytest_plugin() {
    step 'the pytest plugin on fake, and the tests of ./check'
    get_python_linters
    PATH=${fleetbox%/*}:$PATH PYTHONPATH=$PWD/python:$tools/linters \
        python3 -m pytest -q -n 2 -p pytester -p no:cacheprovider --junit-xml "$results/pytest.xml" python/tests scripts/check
}

test_guest_programs() {
    step 'guest programs on the host'
    get_python_linters
    # The build script watches that directory, so a new cache file would make cargo compile the library again.
    PYTHONPATH=$tools/linters python3 -B -m pytest -q -p no:cacheprovider --junit-xml "$results/guest.xml" crates/fleetbox/guest/tests
}

test_units() {
    step 'unit tests'
    FLEETBOX_REQUIRE=fake,qemu nextest units "$UNITS" --status-level fail
}

test_on_fakes() {
    attempt test_scenarios_on fake
    attempt test_served fake
    attempt test_datagram_ports
    attempt test_pytest_plugin
    is_mac || attempt test_guest_programs
}

test_main() {
    step 'the API, the command, and the main scenarios on real guests'
    FLEETBOX_REQUIRE=fake,qemu nextest main "$MAIN"
    test_again_on_qemu main "$MAIN"
}

# test_again_on_qemu NAME FILTERSET: with KVM, fleetbox has chosen cloud-hypervisor for most scenarios.
test_again_on_qemu() {
    "$fleetbox" doctor -o json | tr -d ' \n' | grep -q '"name":"kvm","verdict":"good"' || return 0
    FLEETBOX_BACKEND=qemu FLEETBOX_REQUIRE=qemu nextest "$1-qemu" "$SCENARIOS & $2"
}
