# shellcheck shell=bash
# The variables and functions that the commands in suites.py can use. Each job reads this file first.

# The probes of main.py run before it has set all of these.
target=${CHECK_TARGET:-}
reports=${CHECK_REPORTS:-}
# An empty directory that is removed after the job, and the place for the job's JUnit report.
scratch=${CHECK_SCRATCH:-}
junit=${CHECK_JUNIT:-}
tools=$target/tools
fleetbox=$target/debug/fleetbox
xtask=$target/debug/xtask

# shellcheck source=/dev/null
. scripts/prepare.sh ${CHECK_YES:+--yes}
. scripts/check/tools.sh
. scripts/check/lints.sh
. scripts/check/wrappers.sh
. scripts/check/scripts.sh

crates=(--workspace --all-features)
# xtask, and the features for fuzzing and measuring, are for Linux.
if is_mac; then crates=(--package 'fleetbox*' --features unstable-fake); fi
# With these options nextest does not call cargo, so it need not wait for a lint that has locked the build directory.
built=(--cargo-metadata "$reports/workspace.json" --binaries-metadata "$reports/binaries.json")

# ./quickstart uses this state directory. An empty value selects the default one.
user_state=${FLEETBOX_HOME:-}
# These are the settings of .cargo/config.toml, for the programs that cargo does not run.
export PATH=$tools/bin:$PATH FLEETBOX_HOME=$PWD/target/state FLEETBOX_EGRESS=deny FLEETBOX_PAUSE=no FLEETBOX_ASLR=off
export TEST_KERNEL=$tools/kernel TEST_ARCHIVES=$tools/containers TEST_STATE=$FLEETBOX_HOME
export TEST_MODULE_KIT=$tools/module-kit TEST_DEBUG_KERNEL=$PWD/target/debug-kernel/tree
unset FLEETBOX_BACKEND FLEETBOX_NETWORK CONFORMANCE_IMAGE SCENARIO

# left_out WHAT WHY: notes what is not done. count.py repeats these lines at the end.
left_out() { echo "left out: $1: $2"; }

# Leaves this job only the processor time that nothing else wants. The job must have a session of its own: with autogroups,
# Linux first divides the time between sessions, and a process's priority only counts within its session.
lower_priority() {
    chrt --idle --pid 0 $$ || true
    [ ! -e /proc/self/autogroup ] || echo 19 >/proc/self/autogroup || true
}

has_kvm() { "$fleetbox" doctor -o json | tr -d ' \n' | grep '"name":"kvm","verdict":"good"' >/dev/null; }

# rustc's allocator is jemalloc, which this lets use transparent huge pages. That saves the most on a host that is a VM.
with_huge_pages() {
    if is_mac; then "$@"; else MALLOC_CONF=thp:always,metadata_thp:always "$@"; fi
}

# Without the tests, cargo would compile the library with other features.
build_everything() { with_huge_pages cargo build --locked "${crates[@]}" --all-targets; }

build() {
    local selection=("${crates[@]}")
    get_cargo_tool nextest 0.9.155
    # The main suite needs neither the xtask command nor the examples' tests.
    if [ "$CHECK_SUITES" = main ]; then selection+=(--lib --bins --test it); else build_everything; fi
    cargo nextest list --locked "${selection[@]}" --list-type binaries-only --message-format json >"$reports/binaries.json"
    cargo metadata --locked --no-deps --format-version 1 >"$reports/workspace.json"
    cargo nextest list "${built[@]}" --message-format json >"$reports/tests.json"
}
