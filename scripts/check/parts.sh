# shellcheck shell=bash
# The parts of ./check, which its header describes.

PARTS=(containers hardened macos slow switch crash hosts host-setups host-guests crash-cases crash-modes survey lost-writes tutorials recipes languages from-go ubuntu long releases serve container likenesses qemus vz vz-modes macs arm nested machines campaign fuzz fresh)

part_slow() {
    get_test_images
    get_virtiofsd
    step 'the slow boots'
    FLEETBOX_REQUIRE=qemu nextest slow "$SLOW" --run-ignored all
}

part_long() {
    get_test_images
    build_image debian-12-etcd debian-12 --include etcd-server,etcd-client
    step 'more boots, long recipes, and etcd'
    FLEETBOX_REQUIRE=qemu nextest long "$LONG | package(etcd-raft)" --run-ignored all
}

CRASH='test(/^sqlite::by_default/)'

part_crash() {
    get_test_images
    step "SQLite's last commit, and a crash between two system calls"
    attempt libtest crash-combined scripts/crash-cases "$fleetbox" combined &
    FLEETBOX_REQUIRE=qemu attempt nextest crash "$CRASH" --run-ignored all
    wait
}

part_crash-cases() {
    get_small_image
    step 'crash tests whose right verdict is known'
    libtest crash-cases scripts/crash-cases "$fleetbox" g h i
}

# Debian 11's Redis, with the libraries that debian-12-stores lacks.
get_old_redis() {
    local root=$tools/redis-6.0.root
    [ ! -d "$tools/redis-6.0" ] || return 0
    rm -rf "$root"
    mmdebstrap --quiet --mode=chrootless --variant=extract --include=redis-tools bullseye "$root" http://deb.debian.org/debian
    mkdir "$root/picked"
    cp "$root"/usr/lib/*/lib{ssl.so.1.1,crypto.so.1.1,lua5.1*.so.0} "$root/picked"
    # The program behaves according to its name.
    cp "$root/usr/bin/redis-check-rdb" "$root/picked/redis-server"
    mv "$root/picked" "$tools/redis-6.0"
    rm -rf "$root"
}

FAILED_FSYNC='package(lost-writes) & test(a_failed_fsync)'

part_crash-modes() {
    get_small_image
    get_stores_image
    get_old_redis
    step 'I/O errors, crashes during recovery, and several findings'
    attempt libtest crash-mode-cases scripts/crash-cases "$fleetbox" j k l
    step "single faults, replays, and Redis's failed fsync"
    REDIS_6_0=$tools/redis-6.0 FLEETBOX_REQUIRE=qemu \
        nextest crash-modes "test(/^crash_modes::/) | ($FAILED_FSYNC)" --run-ignored all
}

part_survey() {
    local survey=examples/storage-survey
    step 'the programs of the storage survey'
    cargo clippy --quiet --locked --manifest-path $survey/Cargo.toml --target-dir target/storage-survey -- -D warnings
    for library in redb duckdb lmdb rocksdb sqlite; do $survey/build $library; done
}

part_lost-writes() {
    get_test_images
    get_stores_image
    build_image debian-13-redis debian-13 --include redis-server
    local tests="(package(lost-writes) | test(/^crash::/)) - $CRASH - ($FAILED_FSYNC)"
    local -x ETCD_3_4_16=$tools/etcd-3.4.16/bin/etcd
    if [ ! -x "$ETCD_3_4_16" ] && ! micromamba create -q -y -p "$tools/etcd-3.4.16" -c conda-forge etcd=3.4.16; then
        left_out 'etcd 3.4.16' 'micromamba cannot install it'
        tests+=' - test(version_3_4_16)'
    fi
    step 'lost writes of real programs, and bad input'
    FLEETBOX_REQUIRE=qemu nextest lost-writes "$tests" --run-ignored all --success-output final
}

part_containers() {
    more_packages='/usr/bin/skopeo:skopeo /usr/bin/docker-registry:docker-registry' install_packages
    get_from_conda docker-compose
    step 'an image with podman, and container images'
    build_image debian-12-podman debian-12 --include podman,crun
    scripts/container-images "$tools/containers"
    local through=(scripts/with-registry "$tools/containers")
    step 'containers and Compose files'
    FLEETBOX_REQUIRE=qemu attempt nextest containers 'test(/^containers::/)' --run-ignored all
    step 'containers in pytest'
    get_python_linters
    PATH=${fleetbox%/*}:$PATH PYTHONPATH=$PWD/python:$tools/linters attempt "${through[@]}" python3 -m pytest -q \
        -p fleetbox.plugin -p no:cacheprovider --junit-xml "$results/pytest-containers.xml" python/tests/containers.py
    step "the book's page on containers"
    PATH=${fleetbox%/*}:$PATH libtest containers-page "${through[@]}" \
        scripts/follow-tutorial "$results/containers-page" docs/src/containers.md
}

part_tutorials() {
    get_test_images
    get_python_linters
    step 'the tutorials, each in an empty directory'
    local work=$results/tutorials
    # The tutorials' crates share one build of fleetbox. clippy compiles their own code, which lints it at no extra cost.
    PATH=${fleetbox%/*}:$PATH FLEETBOX_REQUIRE=qemu CARGO_TARGET_DIR=$tools/tutorials/target \
        RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=-Dwarnings \
        libtest tutorials scripts/follow-tutorial "$work" docs/src/getting-started.md docs/src/tutorial-*.md
    find "$work" -name '*.rs' -exec rustfmt --check --edition 2024 {} +
    find "$work" -name '*.sh' -exec shellcheck --shell sh {} +
    "$tools/linters/bin/ruff" check --quiet --no-cache "$work"
    PYTHONPATH=$tools/linters find "$work" -name '*.py' -exec python3 -m mypy --strict --cache-dir "$tools/linters/cache" {} +
}

part_recipes() {
    get_small_image
    build_image debian-12-tools debian-12 --include "make,linux-headers-cloud-$(dpkg --print-architecture),nftables,curl"
    step "the book's recipes that need packages or fixed VM names"
    local small with_tools
    small=$("$fleetbox" image pull debian-12-small | cut -d ' ' -f 2-)
    with_tools=$("$fleetbox" image pull debian-12-tools | cut -d ' ' -f 2-)
    local -x FLEETBOX_HOME=$results/recipes
    "$fleetbox" image import "$small" debian-12
    "$fleetbox" image import "$with_tools" debian-12-tools
    FLEETBOX_REQUIRE=qemu libtest recipes cargo test --locked "${crates[@]}" --test guide -- \
        --test-threads 1 --skip container:: --skip raft:: --skip upgrade::
}

part_languages() {
    get_test_images
    more_packages=/usr/share/doc/python3-venv:python3-venv install_packages
    [ -d "$tools/go" ] || micromamba create -q -y -p "$tools/go" -c conda-forge go-nocgo
    step 'the wheel, built by pip from the last commit'
    CARGO_TARGET_DIR=$tools/wheel MATURIN_PEP517_ARGS='--profile dev' \
        python3 -m pip wheel --quiet --no-deps --wheel-dir "$results/wheel" "git+file://$PWD"
    step 'the examples for pytest, Ansible, shell and Go'
    libtest languages scripts/try-wheel "$results"/wheel/*.whl "$tools/go/go"
}

part_from-go() {
    get_small_image
    get_stores_image
    more_packages=/usr/bin/redis-cli:redis-tools install_packages
    step 'a Redis Cluster client on the host, and a disk of the Go fleetbox'
    REDIS_IMAGE=$("$fleetbox" image pull debian-12-stores | cut -d ' ' -f 2-) FLEETBOX_REQUIRE=qemu \
        nextest from-go 'test(/redis_cli_on_the_host|^from_go::/)' --run-ignored all
}

part_ubuntu() {
    step 'an image build and a boot on Ubuntu 24.04'
    # Debian 12 has no package with Ubuntu's keys, so this unpacks the one from Debian 13.
    local keyring=/usr/share/keyrings/ubuntu-archive-keyring.gpg
    [ -e $keyring ] || keyring=$tools/ubuntu-keyring$keyring
    [ -e "$keyring" ] || mmdebstrap --quiet --mode=chrootless --variant=extract --include=ubuntu-archive-keyring \
        trixie "$tools/ubuntu-keyring" http://deb.debian.org/debian
    libtest ubuntu as_root scripts/ubuntu-host "$fleetbox" "$keyring"
}

part_releases() {
    get_small_image
    local image sums release released apart=(unshare --net)
    image=$("$fleetbox" image pull debian-12-small | cut -d ' ' -f 2-)
    # A release cannot be told to deny its guests the way out.
    [ "$(id -u)" = 0 ] || apart+=(--map-current-user)
    for sums in releases/*/SHA256SUMS; do
        release=$(basename "$(dirname "$sums")")
        step "what release $release stored"
        released=$("$xtask" releases build "$release")
        attempt libtest "release-$release" "${apart[@]}" scripts/use-release "$released" "$fleetbox" "$image" &
    done
    wait
}

part_switch() {
    get_test_images
    step 'clusters and their faults on the switch'
    # These share a golden machine, which is not that of the other network. The part `container` runs all on the switch.
    local jobs='members_reach|a_network_breaks|latency_is|other_addresses|a_reset_of_the_guest'
    FLEETBOX_NETWORK=switch FLEETBOX_REQUIRE=qemu nextest switch "$SCENARIOS & test(/$jobs/)"
}

part_hardened() {
    step 'the hardened guest'
    build_image debian-13-hardened debian-13 \
        --include sudo-rs,rust-coreutils,nftables,locales,selinux-policy-default,selinux-utils,policycoreutils
    "$fleetbox" image build --file crates/fleetbox/tests/it/conformance/hardened.image --as hardened --memory 1G
    # What these promise does not depend on the guest's programs or rules.
    local plain='outlast_a_stall|a_failure_carries|bad_paths_are|told_apart|streams_flow|stays_in_its_place'
    CONFORMANCE_IMAGE=hardened FLEETBOX_REQUIRE=qemu \
        nextest hardened "$SCENARIOS & test(/::(hardened|commands|files)::/) - test(/$plain/)" --run-ignored all
}

part_macos() {
    step 'the link for macOS'
    scripts/macos-tools --link-only
    "$xtask" check-macos --link-only aarch64-apple-darwin
}

part_serve() {
    get_test_images
    test_served qemu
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

HOST_SCENARIOS="($SCENARIOS - test(/::(hardened|guards)::|eleventh/))"

# fakes_on_host KIND NAME FILTERSET [SHELL_LINE]
fakes_on_host() { FLEETBOX_BACKEND=fake FLEETBOX_REQUIRE=fake on_host "$@"; }

# guests_on_host KIND NAME REGEX
guests_on_host() {
    local -x IMAGE
    IMAGE=$("$fleetbox" image pull debian-12-small | cut -d ' ' -f 2-)
    # shellcheck disable=SC2016
    FLEETBOX_REQUIRE=qemu on_host "$1" "$2" "binary_id(fleetbox::it) & test(/$3/)" 'fleetbox image import "$IMAGE" debian-12'
}

part_hosts() {
    get_small_image
    # These expect "not found", which no host list answers while one of its hosts is down.
    local absent="$HOST_SCENARIOS & test(/a_destroyed_|forgets_one_that|a_fork_goes_on|snapshots::what_cannot_be/)"
    attempt guests_on_host ssh guest a_fork_goes_on &
    local guest=$!
    attempt fakes_on_host ssh one-down "$HOST_SCENARIOS - ($absent)" 'export FLEETBOX_HOST=ssh://down,ssh://lab,ssh://lab2'
    wait "$guest"
    attempt fakes_on_host ssh fakes "$absent | test(/^remote::over_ssh/) - test(::setup_)" 'export FLEETBOX_HOST=ssh://lab,ssh://lab2'
    attempt fakes_on_host kubernetes fakes "$HOST_SCENARIOS & test(::clusters::) | test(/^remote::over_kubernetes/) - test(::setup_)"
}

part_host-setups() {
    local -x RELEASED=$results/released/fleetbox
    install -Ds "$("$xtask" releases build 34a6117)" "$RELEASED"
    attempt nextest canary 'test(no_string_of_a_reply)' --run-ignored all
    attempt fakes_on_host ssh setups 'test(remote::over_ssh::setup_)'
    attempt fakes_on_host kubernetes setups 'test(remote::over_kubernetes::setup_)'
    attempt fakes_on_host kubernetes scenarios "$HOST_SCENARIOS"
}

part_host-guests() {
    get_test_images
    local kind tests='^readme::the_journal|clusters::a_partition|a_fork_goes_on|boots::a_power|the_ports_of_the_host|datagrams_and_echo|a_capture_has_each|kept_for_the_debugger'
    for kind in ssh kubernetes; do attempt guests_on_host $kind guests "$tests"; done
    attempt nextest lent-port 'test(a_lent_port_is_withdrawn)' --run-ignored all
}

part_container() {
    if [ "$(id -u)" != 0 ]; then
        say 'only root makes the sandbox of the part container'
        return 1
    fi
    get_test_images
    step 'the scenarios as in a container'
    libtest container-qemu scripts/other-hosts container
}

part_likenesses() {
    step 'guests like those of other distributions'
    more_packages=/usr/bin/btrfs:btrfs-progs install_packages
    local name
    for name in debian-11 debian-sid fedora-like ubuntu-like; do get_likeness $name; done
    FLEETBOX_REQUIRE=qemu nextest likenesses 'test(/^likenesses::/)' --run-ignored all
}

part_qemus() {
    get_test_images
    local suite test='test(/^hosts::qemu_/)'
    step "the host's QEMU"
    FLEETBOX_REQUIRE=qemu attempt nextest qemu-host "$test" --run-ignored all
    for suite in trixie sid; do
        get_qemu $suite
        step "$("$tools/qemu-$suite/qemu" --version | head -n 1)"
        FLEETBOX_QEMU=$tools/qemu-$suite/qemu FLEETBOX_MONITOR_FILES=$tools/qemu-$suite FLEETBOX_REQUIRE=qemu \
            attempt nextest "qemu-$suite" "$test" --run-ignored all
    done
}

# test_vz MODES FILTERSET [OPTION...]: runs tests as on a Mac, with scripts/emulated-vz in these modes.
test_vz() {
    step "the backend vz, with QEMU in the place of the framework: $1"
    mkdir -p "$tools"
    cp -p scripts/emulated-vz "$tools/vz.$1"
    FLEETBOX_HELPER=$tools/vz.$1 FLEETBOX_NAMESPACES=off FLEETBOX_NETWORK=switch FLEETBOX_DATAGRAM_PORTS=1 \
        FLEETBOX_BACKEND=vz FLEETBOX_REQUIRE=vz nextest "vz.$1" "${@:2}"
}

part_vz() {
    get_test_images
    test_vz no-flush "$SCENARIOS"
}

part_vz-modes() {
    get_test_images
    attempt test_vz fua.stops 'test(/^conformance::boots::a_(reboot|stop|power)/)'
    attempt test_vz no-save 'test(/^hosts::a_refusal|a_lean_guest_boots/)' --run-ignored all &
    attempt test_vz no-restore 'test(/^hosts::a_refusal/)' --run-ignored all
    wait
}

part_macs() {
    step 'the tests and the signed command for macOS'
    more_packages=/usr/bin/llvm-objdump:llvm install_packages
    scripts/macos-tools
    "$xtask" check-macos aarch64-apple-darwin x86_64-apple-darwin
}

part_arm() {
    step 'aarch64 guests'
    more_packages="/usr/bin/qemu-system-aarch64:qemu-system-arm /usr/bin/qemu-aarch64-static:qemu-user-static" install_packages
    libtest arm-guests scripts/other-hosts arm
    step 'aarch64 hosts'
    if [ -e /lib/ld-linux-aarch64.so.1 ]; then
        libtest arm-hosts scripts/other-hosts linux
    else
        left_out 'aarch64 hosts' 'they need libc6:arm64'
    fi
}

part_nested() {
    get_test_images
    step 'both monitors on KVM'
    libtest nested scripts/user-path kvm
}

part_machines() {
    get_test_images
    step 'own kernels, live mounts, Secure Boot, RAID and multipath'
    libtest machines scripts/more-machines ${assume_yes:+--yes}
    step "Debian 13, long chains of forks, and the compiler's errors"
    build_image debian-13 debian-13
    FLEETBOX_REQUIRE=qemu nextest more "$DEBIAN_13 | test(/mistakes_are_named|eleventh_generation|a_panic_before_a_reboot/)" \
        --run-ignored all
}

part_campaign() {
    step '200 callers and 20 engines'
    nextest callers 'test(two_hundred_callers)' --run-ignored all
    get_test_images
    step 'kills at random moments'
    "$xtask" campaign
}

part_fuzz() {
    step 'fuzzing, each target for two minutes'
    "$xtask" fuzz --minutes 2
}

part_fresh() {
    step 'a new project, the packaged crates and the installed command'
    FLEETBOX_EGRESS='' libtest fresh scripts/user-path likeness crates project commands
}
