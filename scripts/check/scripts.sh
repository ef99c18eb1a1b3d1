# shellcheck shell=bash
# The steps of suites.py that take more than a line.

# run_pytest ARGUMENT...
run_pytest() { with_command with_plugin python3 -B -m pytest -q -p no:cacheprovider --junit-xml "$junit" "$@"; }

test_team() { FLEETBOX_REQUIRE=qemu with_command examples/team/test debian_12; }

# The example measures its coverage if it finds cargo-llvm-cov.
test_team_with_coverage() {
    get_coverage
    test_team
}

test_containers_in_pytest() {
    with_command with_plugin scripts/with-registry "$TEST_ARCHIVES" \
        python3 -m pytest -q -p fleetbox.plugin -p no:cacheprovider --junit-xml "$junit" python/tests/containers.py
}

test_survey() {
    local survey=examples/storage-survey
    cargo clippy --quiet --locked --manifest-path $survey/Cargo.toml --target-dir target/storage-survey -- -D warnings
    for library in redb duckdb lmdb rocksdb sqlite; do $survey/build $library; done
    $survey/reproduce/run
}

test_tutorials() {
    local work=$scratch/tutorials
    # The tutorials' crates share one build of fleetbox. clippy compiles their own code, which lints it at no extra cost.
    FLEETBOX_REQUIRE=qemu CARGO_TARGET_DIR=$tools/tutorials/target RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=-Dwarnings \
        with_command scripts/follow-tutorial "$work" docs/src/getting-started.md docs/src/tutorial-*.md
    find "$work" -name '*.rs' -exec rustfmt --check --edition 2024 {} +
    find "$work" -name '*.sh' -exec shellcheck --shell sh {} +
    "$tools/linters/bin/ruff" check --quiet --no-cache "$work"
    PYTHONPATH=$tools/linters find "$work" -name '*.py' -exec python3 -m mypy --strict --cache-dir "$tools/linters/cache" {} +
}

# test_guide ARGUMENT...: the recipes' VMs have fixed names, so they run one at a time in an empty state directory.
test_guide() {
    with_empty_state "$fleetbox" image import "$(image_path debian-12-small)" debian-12
    with_empty_state "$fleetbox" image import "$(image_path debian-12-tools)" debian-12-tools
    FLEETBOX_REQUIRE=qemu with_empty_state cargo test --locked "${crates[@]}" --test guide -- --test-threads 1 "$@"
}

# pip builds the wheel from the last commit.
test_wheel() {
    CARGO_TARGET_DIR=$tools/wheel MATURIN_PEP517_ARGS='--profile dev' \
        python3 -m pip wheel --quiet --no-deps --wheel-dir "$scratch/wheel" "git+file://$PWD"
    scripts/try-wheel "$scratch"/wheel/*.whl "$tools/go/go"
}

test_ubuntu_host() {
    # Debian 12 has no package with Ubuntu's keys, so this unpacks the one from Debian 13.
    local keyring=/usr/share/keyrings/ubuntu-archive-keyring.gpg
    [ -e $keyring ] || keyring=$tools/ubuntu-keyring$keyring
    [ -e "$keyring" ] || mmdebstrap --quiet --mode=chrootless --variant=extract --include=ubuntu-archive-keyring \
        trixie "$tools/ubuntu-keyring" http://deb.debian.org/debian
    as_root scripts/ubuntu-host "$fleetbox" "$keyring"
}

# test_release COMMIT
test_release() {
    local image released apart=(unshare --net)
    image=$(image_path debian-12-small)
    released=$("$xtask" releases build "$1")
    # Not every release can block its guests' outbound traffic.
    [ "$(id -u)" = 0 ] || apart+=(--map-current-user)
    "${apart[@]}" scripts/use-release "$released" "$fleetbox" "$image"
}
