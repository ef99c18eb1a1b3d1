# shellcheck shell=bash
# The runs of tests in ./check. Each leaves its report in $results, for count.py.

SCENARIOS='binary_id(fleetbox::it) & test(/^conformance::/)'
# The parts `slow` and `long` run these: tests that boot for a single promise, and long ones that scenarios overlap.
SLOW='test(/an_ordinary_user_boots|all_that_a_guest_is_given|a_hidden_kernel/)'
LONG='test(/a_reset_keeps|boots::a_reboot_keeps_all|also_after_a_power_cut|single_faults|a_boot_with_caches|another_cloud|nor_size_of_a_profile/)
    | test(/a_failing_step_fails_the_start|boots::a_stop_is_polite|memory::it_is_that_of_one|outlast_a_stall|^derived::a_machine_is_made_of/)
    | test(/^diagnose::(a_root_that|an_emergency|a_cloud_init|an_image_without|a_missing_shell|a_guest_without|an_sshd)/)
    | test(/^recipes::(first::all_five|crash::|plan::|setup::|snapshots::|wireguard::)|^user_path::(a_test_is|a_cluster_of)/)
    | test(/^conformance::(additions::|lean::(a_tree|its_forks)|fixtures::a_snapshot_has|snapshots::a_formed_cluster)/)
    | test(/^conformance::clusters::(a_nic_comes|a_network_breaks|a_further_network)/)
    | test(/^conformance::(machine::(a_balloon|a_clock_jumps|a_paused_one_has)|net_faults::(corruption|bandwidth))/)
    | test(/^diagnose::a_boot_that_goes_well|^health::a_guest_that_fills|^real::three_machines|paramiko_and_ansible_get_into/)'
# The example's cases for another image. The part `machines` runs them.
DEBIAN_13='package(tallyd) & test(debian_13)'

# nextest NAME FILTERSET [OPTION...]: runs tests. Guests often wait, so one test more than there are processors keeps all busy.
nextest() {
    printf '[profile.default.junit]\npath = "%s"\nstore-success-output = true\n' "$results/$1.xml" >"$results/$1.toml"
    ${through[@]+"${through[@]}"} cargo nextest run --locked --cargo-quiet "${crates[@]}" --tool-config-file "check:$results/$1.toml" \
        --test-threads $(($(getconf _NPROCESSORS_ONLN) + 1)) --final-status-level fail -E "$2" "${@:3}"
}

# libtest NAME COMMAND...: runs a command whose tests report as those of `cargo test` do.
libtest() { "${@:2}" 2>&1 | tee "$results/$1.log"; }

test_without_machines() {
    step 'tests without machines'
    # An empty state root has no image. The tests of the API would fetch one; all others download from local servers.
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
    step 'the pytest plugin on fake'
    get_python_linters
    PATH=${fleetbox%/*}:$PATH PYTHONPATH=$PWD/python:$tools/linters \
        python3 -m pytest -q -n 2 -p pytester -p no:cacheprovider --junit-xml "$results/pytest.xml" python/tests
}

test_features() {
    step tests
    FLEETBOX_REQUIRE=fake,qemu nextest tests "not ($SLOW | $LONG | $DEBIAN_13)"
    # With KVM fleetbox has chosen cloud-hypervisor for most scenarios.
    if "$fleetbox" doctor -o json | tr -d ' \n' | grep -q '"name":"kvm","verdict":"good"'; then test_scenarios_on qemu; fi
}

# Runs tests as `cargo test` does, in the ways of a team and of users without root.
test_as_others() {
    step 'the workspace of a team'
    get_coverage || left_out coverage 'cargo-llvm-cov is not installed'
    FLEETBOX_REQUIRE=qemu PATH=${fleetbox%/*}:$PATH libtest team examples/team/test debian_12

    step 'one golden machine for all processes'
    local booted
    FLEETBOX_HOME=$results/state FLEETBOX_BACKEND=fake FLEETBOX_REQUIRE=fake \
        nextest attribute 'binary_id(fleetbox::it) & test(/^attribute::/)' --status-level fail
    booted=$(grep -c 'once to save a snapshot' "$results/attribute.xml" || true)
    [ "$booted" = 1 ] || { say "$booted machines booted to be ready for others, not 1" && false; }

    step 'the scenarios on fake, without root'
    # An empty state root has no images, which would be copied.
    export FLEETBOX_HOME=$results/empty FLEETBOX_BACKEND=fake FLEETBOX_REQUIRE=fake
    if [ "$(id -u)" = 0 ] && scripts/sandbox --desktop /bin/true && scripts/sandbox /bin/true; then
        libtest desktop scripts/other-hosts desktop
        libtest container scripts/other-hosts container
    else
        left_out 'the scenarios of other users' 'only root makes their sandboxes'
    fi
}
