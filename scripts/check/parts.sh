# shellcheck shell=bash
# The parts of ./check, which its header describes, and the suites that CI does not run.

PARTS=(journeys remote boots images root kubernetes cross kvm history hours)

# suites_of NAME...: prints the suites of these parts. A suite stands for itself. Fails for any other name.
suites_of() {
    local name
    for name; do
        case $name in
        remote) echo hosts ;;
        boots) echo long switch serve qemus doctor ;;
        images) echo containers crash-cases crash-modes etcd lost-writes replicated survey machines hardened from-go tutorials recipes languages ;;
        root) echo stand-ins ubuntu container fresh ;;
        kubernetes) echo host-setups host-guests ;;
        cross) echo arm macos macs vz vz-modes ;;
        kvm) echo nested ;;
        history) echo releases ;;
        hours) echo campaign fuzz ;;
        # Aliases.
        slow) echo long ;;
        likenesses) echo stand-ins ;;
        crash) echo journeys ;;
        *) declare -F "suite_$name" >/dev/null && echo "$name" || return ;;
        esac
    done
}

suite_long() {
    get_test_images
    get_virtiofsd
    build_image debian-12-etcd debian-12 --include etcd-server,etcd-client
    step 'more boots, long recipes, and etcd'
    FLEETBOX_REQUIRE=qemu nextest long "$SLOW | $VARIATIONS | package(etcd-raft)" --run-ignored all
}

suite_doctor() {
    get_small_image
    scripts/container-images "$tools/containers" tools
    step 'doctor --boot --full'
    TEST_ARCHIVES=$tools/containers nextest doctor "$(modules journeys::with_many_boots)" --run-ignored all
}

suite_etcd() {
    build_image debian-12-etcd debian-12 --include etcd-server,etcd-client
    step 'a fault test of etcd'
    nextest etcd "$(modules journeys::with_etcd)" --run-ignored all
}

suite_replicated() {
    step 'published losses of replicated systems, and their controls'
    PATH=${fleetbox%/*}:$PATH libtest replicated examples/replicated-stores/reproduce
}

suite_crash-cases() {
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

FAILED_FSYNC=$(modules redis::failed_fsync)

suite_crash-modes() {
    get_small_image
    get_stores_image
    get_old_redis
    step 'I/O errors, crashes during recovery, and several findings'
    attempt libtest crash-mode-cases scripts/crash-cases "$fleetbox" j k l
    step "single faults, replays, and Redis's failed fsync"
    REDIS_6_0=$tools/redis-6.0 FLEETBOX_REQUIRE=qemu \
        nextest crash-modes "test(/^crash_modes::/) | ($FAILED_FSYNC)" --run-ignored all
}

suite_survey() {
    local survey=examples/storage-survey
    step 'the programs of the storage survey'
    cargo clippy --quiet --locked --manifest-path $survey/Cargo.toml --target-dir target/storage-survey -- -D warnings
    for library in redb duckdb lmdb rocksdb sqlite; do $survey/build $library; done
    step "the survey's findings, on the host"
    $survey/reproduce/run
}

suite_lost-writes() {
    get_test_images
    get_stores_image
    build_image debian-13-redis debian-13 --include redis-server
    local tests="(package(lost-writes) | test(/^crash::/)) - ($FAILED_FSYNC)"
    local -x ETCD_3_4_16=$tools/etcd-3.4.16/bin/etcd
    if [ ! -x "$ETCD_3_4_16" ] && ! micromamba create -q -y -p "$tools/etcd-3.4.16" -c conda-forge etcd=3.4.16; then
        left_out 'etcd 3.4.16' 'micromamba cannot install it'
        tests+=' - test(=etcd::version_3_4_16_answers_before_its_flush)'
    fi
    step 'lost writes of real programs, and bad input'
    FLEETBOX_REQUIRE=qemu nextest lost-writes "$tests" --run-ignored all --success-output final
}

test_with_docker() {
    step 'Docker as the reference, and the real image tools'
    if [ "$(id -u)" != 0 ]; then
        left_out 'the tests with a Docker daemon' 'they need root'
        return
    fi
    local more_packages='/usr/sbin/dockerd:docker.io /usr/bin/buildah:buildah /usr/bin/umoci:umoci'
    more_packages+=' /usr/bin/bsdtar:libarchive-tools'
    install_packages
    get_small_guest
    # Compose 5 needs a newer daemon than Debian 12's.
    [ -d "$tools/compose-2" ] || micromamba create -q -y -p "$tools/compose-2" -c conda-forge docker-compose=2
    local through=(scripts/with-docker)
    PATH=$tools/compose-2/bin:$PATH TEST_ARCHIVES=$tools/containers \
        nextest docker "$(modules journeys::with_docker)" --run-ignored all
}

suite_containers() {
    more_packages='/usr/bin/skopeo:skopeo /usr/bin/podman:podman /usr/bin/docker-registry:docker-registry' install_packages
    get_from_conda docker-compose
    step 'an image with podman, and container images'
    build_image debian-12-podman debian-12 --include podman,crun,catatonit
    scripts/container-images "$tools/containers"
    get_small_guest
    step 'what Compose services see'
    TEST_ARCHIVES=$tools/containers attempt nextest like-docker "$(modules journeys::like_docker)" --run-ignored all
    attempt test_with_docker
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

suite_tutorials() {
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

suite_recipes() {
    get_small_image
    build_image debian-12-tools debian-12 --include "make,linux-headers-cloud-$(dpkg --print-architecture),nftables,curl"
    step "the book's recipes that need packages or fixed VM names"
    local small with_tools
    small=$(image_path debian-12-small)
    with_tools=$(image_path debian-12-tools)
    local -x FLEETBOX_HOME=$results/recipes
    "$fleetbox" image import "$small" debian-12
    "$fleetbox" image import "$with_tools" debian-12-tools
    FLEETBOX_REQUIRE=qemu libtest recipes cargo test --locked "${crates[@]}" --test guide -- \
        --test-threads 1 --skip container:: --skip raft:: --skip upgrade::
}

suite_languages() {
    get_test_images
    more_packages=/usr/share/doc/python3-venv:python3-venv install_packages
    [ -d "$tools/go" ] || micromamba create -q -y -p "$tools/go" -c conda-forge go-nocgo
    step 'the wheel, built by pip from the last commit'
    CARGO_TARGET_DIR=$tools/wheel MATURIN_PEP517_ARGS='--profile dev' \
        python3 -m pip wheel --quiet --no-deps --wheel-dir "$results/wheel" "git+file://$PWD"
    step 'the examples for pytest, Ansible, shell and Go'
    libtest languages scripts/try-wheel "$results"/wheel/*.whl "$tools/go/go"
}

suite_from-go() {
    get_small_image
    get_stores_image
    more_packages=/usr/bin/redis-cli:redis-tools install_packages
    step 'a Redis Cluster client on the host, and a disk of the Go fleetbox'
    REDIS_IMAGE=$(image_path debian-12-stores) FLEETBOX_REQUIRE=qemu \
        nextest from-go "$(modules from_go real)" --run-ignored only
}

suite_ubuntu() {
    step 'an image build and a boot on Ubuntu 24.04'
    # Debian 12 has no package with Ubuntu's keys, so this unpacks the one from Debian 13.
    local keyring=/usr/share/keyrings/ubuntu-archive-keyring.gpg
    [ -e $keyring ] || keyring=$tools/ubuntu-keyring$keyring
    [ -e "$keyring" ] || mmdebstrap --quiet --mode=chrootless --variant=extract --include=ubuntu-archive-keyring \
        trixie "$tools/ubuntu-keyring" http://deb.debian.org/debian
    libtest ubuntu as_root scripts/ubuntu-host "$fleetbox" "$keyring"
}

suite_releases() {
    get_small_image
    local image sums release released apart=(unshare --net)
    image=$(image_path debian-12-small)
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

suite_switch() {
    get_test_images
    step 'clusters and their faults on the switch'
    # The suite `container` runs all scenarios on the switch.
    FLEETBOX_NETWORK=switch FLEETBOX_REQUIRE=qemu nextest switch "$(modules conformance::{clusters,net_faults,network}) - $SLOW"
}

suite_hardened() {
    step 'the hardened guest'
    build_image debian-13-hardened debian-13 \
        --include sudo-rs,rust-coreutils,nftables,locales,selinux-policy-default,selinux-utils,policycoreutils
    "$fleetbox" image build --file crates/fleetbox/tests/it/conformance/hardened.image --as hardened --memory 1G
    CONFORMANCE_IMAGE=hardened FLEETBOX_REQUIRE=qemu \
        nextest hardened "$(modules conformance::{hardened,commands,files}) - $SLOW" --run-ignored all
}

suite_macos() {
    step 'the link for macOS'
    scripts/macos-tools --link-only
    "$xtask" check-macos --link-only aarch64-apple-darwin
}

suite_serve() {
    get_test_images
    test_served qemu
}

suite_host-setups() {
    local -x RELEASED=$results/released/fleetbox
    install -Ds "$("$xtask" releases build 34a6117)" "$RELEASED"
    get_small_image
    attempt nextest trust "$(modules remote::trust)" --run-ignored only
    attempt fakes_on_host ssh setups 'test(remote::over_ssh::setup_)'
    attempt fakes_on_host kubernetes setups 'test(remote::over_kubernetes::setup_)'
    attempt fakes_on_host kubernetes scenarios "$HOST_SCENARIOS"
}

suite_host-guests() {
    get_test_images
    local -x IMAGE
    IMAGE=$(image_path debian-12-small)
    local kind tests
    tests="$(modules readme conformance::{boots,clusters,net_faults,snapshots}) - $SLOW"
    tests+=' | test(=additions::a_machine_that_does_not_boot_is_kept_for_the_debugger)'
    for kind in ssh kubernetes; do
        # shellcheck disable=SC2016
        FLEETBOX_REQUIRE=qemu attempt on_host $kind guests "$tests" 'fleetbox image import "$IMAGE" debian-12'
    done
}

suite_container() {
    if [ "$(id -u)" != 0 ]; then
        say 'only root makes the sandbox of the suite container'
        return 1
    fi
    get_test_images
    step 'the scenarios as in a container'
    libtest container-qemu scripts/other-hosts container
}

suite_stand-ins() {
    step 'guests like those of other distributions'
    more_packages=/usr/bin/btrfs:btrfs-progs install_packages
    local name
    for name in debian-11 debian-sid fedora-like ubuntu-like; do get_stand_in $name; done
    FLEETBOX_REQUIRE=qemu nextest stand-ins 'test(/^stand_ins::/)' --run-ignored all
}

suite_qemus() {
    get_test_images
    local suite test='test(=hosts::qemu_boots_and_forks_a_cluster_without_a_warning)'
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

suite_vz() {
    get_test_images
    test_vz no-flush "$SCENARIOS"
}

suite_vz-modes() {
    get_test_images
    local refusal='test(=hosts::a_refusal_costs_one_boot_and_is_remembered)'
    attempt test_vz fua.stops "$(modules conformance::boots)"
    attempt test_vz no-save "$refusal | test(=user_path::a_lean_guest_boots)" --run-ignored all &
    attempt test_vz no-restore "$refusal" --run-ignored all
    wait
}

suite_macs() {
    step 'the tests and the signed command for macOS'
    more_packages=/usr/bin/llvm-objdump:llvm install_packages
    scripts/macos-tools
    "$xtask" check-macos aarch64-apple-darwin x86_64-apple-darwin
}

suite_arm() {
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

suite_nested() {
    get_test_images
    step 'both VMMs on KVM'
    libtest nested scripts/user-path kvm
}

suite_machines() {
    get_test_images
    step 'own kernels, live mounts, Secure Boot, RAID and multipath'
    libtest machines scripts/more-machines ${assume_yes:+--yes}
    step "Debian 13, long chains of forks, and the compiler's errors"
    build_image debian-13 debian-13
    FLEETBOX_REQUIRE=qemu nextest more "$DEBIAN_13 | $(modules combined user_path)" --run-ignored all
}

suite_campaign() {
    step '200 callers and 20 engines'
    nextest callers 'test(=remote::two_hundred_callers_spread_over_twenty_engines)' --run-ignored all
    get_test_images
    step 'kills at random moments'
    "$xtask" campaign
}

suite_fuzz() {
    step 'fuzzing, each target for two minutes'
    "$xtask" fuzz --minutes 2
}

suite_fresh() {
    step 'a new project, the packaged crates and the installed command'
    FLEETBOX_EGRESS='' libtest fresh scripts/user-path stand-in crates project commands
}
