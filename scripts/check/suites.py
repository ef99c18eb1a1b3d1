"""The table of all test suites. `./check --list` prints it.

table.py explains the fields, selection.py the terms that select tests, and prerequisites.py the images, tools and needs.
"""

from pathlib import Path

from prerequisites import IMAGES, NEEDS, TOOLS
from table import Script, Suite, Table, Tests

MAIN = "main"
QUICK = "quick"
RELEASES = sorted(sums.parent.name for sums in Path(__file__).parents[2].glob("releases/*/SHA256SUMS"))


def within(module: str, names: str) -> list[str]:
    return [f"{module}::{name}" for name in names.split()]


# Tests that need a boot or several snapshots for a single guarantee.
SLOW = [
    "*::slow",
    "kernels",
    *within("conformance", "additions snapshots::memory"),
    *within("recipes", "crash faults plan setup snapshots wireguard"),
]
# Variations on features that CI already takes to a real guest.
VARIATIONS = [
    *within("recipes", "cases commands first unit waiting"),
    "readme::the_journal_*",
    "conformance::boots::a_power_cut_*",
    "conformance::clusters::a_partition_splits_it_in_two",
    "conformance::lean::its_forks_make_a_cluster_and_revert",
    "conformance::snapshots::a_cluster_of_one_golden_snapshot_has_its_addresses",
    "conformance::snapshots::a_fork_goes_on_where_it_was_saved",
    "health::no_log_limit_hides_a_failure_after_a_flood",
    "user_path::a_stock_system_*",
    "user_path::three_generations_of_forks_hit_no_start_limit",
    "waits::a_wait_says_what_it_saw_last",
]
FEATURE_SCENARIOS = within("conformance", "fixtures guards lean net_faults snapshots")
FEATURES = ["additions", "diagnose", "health", "like_local", "real", "recipes", "user_path", "waits"]
LONG = SLOW + VARIATIONS
FAKE_VARIATIONS = [
    "setup_doubts::no_route_to_a_file_leaves_a_stale_snapshot",
    "setup_inputs::any_change_to_any_input_runs_the_setup_again",
    "fault_test::an_outage_of_timeouts_names_the_options_that_end_it",
    "fault_test::reads_that_only_fail_under_load_are_no_finding",
    *within("fault_test", "a_printed_scenario_runs_* the_preparation_counts_* broken_clients_* broken_servers_*"),
    *within("fault_test", "an_allowed_exit_is_counted_* a_register_that_goes_back_*"),
    *within("fault_test_load", "compare_and_set_must_recover_too no_write_hides_* a_client_that_breaks_its_protocol_*"),
    *within("setup_doubts", "the_ignored_files_and_the_history_* without_help_from_git_* ansible_from_pipx_*"),
    "image::a_killed_build_leaves_no_mount_*",
    "remote::a_hundred_killed_callers_*",
    "test_command::a_search_finds_the_store_*",
    "testing::a_slow_guest_that_then_hangs_still_gives_its_logs",
    *within(
        "fault_test_load",
        "preloaded_values_are_checked a_step_has_its_effect_or_is_reported a_fast_client_causes_no_finding",
    ),
    *within("fault_test_load", "reads_that_only_fail_* an_outage_that_only_* loaded_values_may_be_late_*"),
    *within("fault_test_load", "a_client_may_exit_* a_client_that_is_slow_to_start_*"),
]
# Any other test that is not ignored runs in the suite `main`.
ELSEWHERE = FEATURE_SCENARIOS + FEATURES + LONG + FAKE_VARIATIONS
# These have one lean guest, which is idle while a fault lasts or a timeout runs out.
IDLE_JOURNEYS = within("journeys", "a_correct_module_* a_fault_test_sees_* a_fault_test_with_a_long_lived_*")

UNITS_WITH_GUESTS = ["unit/holder::backend::block::guest_disk"]
LOCAL_SCENARIOS = within("conformance", "hardened guards")
# These expect "not found", which no host list answers while one of its hosts is down.
SCENARIOS_FOR_ALL_HOSTS = within("conformance", "clusters ends snapshots")
# CI leaves these to the suite `host-setups`.
SSH_SETUPS = within("remote::over_ssh", "setup_* sixty_four_callers_*")
POD_SETUPS = within("remote::over_kubernetes", "setup_* each_job_of_a_fault_test_*")
REFUSED_SAVE = "hosts::a_refusal_costs_one_boot_and_is_remembered"
OLD_ETCD = "lost-writes/etcd::version_3_4_16_answers_before_its_flush"
FIRST_USE = ["readme::the_journal_*", *within("user_path", "slow::a_test_is_a_fork_of_its_setup a_lean_guest_boots")]
GUESTS = ["default-guest", "debian-12-small"]
CI_GUESTS = ["default-guest", "small-guest"]

SOURCES = Script("sources", "check_sources", uses=["shellcheck", "python-tools"], uses_build=False)
TERMS = Script("terms", "check_table")
FAKE = Tests("fake", ["conformance"], prefix="on_backend fake", is_light=True)
SERVED_FAKE = Tests("served", ["conformance"], prefix="on_backend fake served", is_light=True)
DATAGRAMS = Tests("datagrams", ["unit/holder::net::switch::tests"], prefix="FLEETBOX_DATAGRAM_PORTS=1", is_light=True)
PYTEST = Script("pytest", "run_pytest -n 3 -p pytester python/tests", uses=["python-tools", "make"])
# The guest programs only run on Linux.
SCRIPTS = Script(
    "scripts",
    "run_pytest scripts/check $(is_mac || echo crates/fleetbox/guest/tests)",
    uses=["python-tools"],
    uses_build=False,
)

# Steps start in this order, as soon as their prerequisites are there.
SUITES = [
    Suite("lints", "lints, docs, the releases' API", part="lints", minutes=10, in_ci=True, steps=[
        Script("rust", "with_huge_pages check_code; with_huge_pages check_documentation", uses_spare_time=True),
        # It runs programs that have timeouts. Beside `rust`, it would only wait for the lock on the build directory.
        Script("releases", '"$xtask" releases check', after=["rust"]),
        TERMS,
        SOURCES,
        Script("book", "check_book", uses_build=False),
        Script("dependencies", "check_dependencies", uses_build=False),
    ]),
    Suite(MAIN, "units, the fake backend, main scenarios", part="main", minutes=20, in_ci=True, steps=[
        Tests("scenarios", ["readme", "conformance", *UNITS_WITH_GUESTS], without=ELSEWHERE, uses=["default-guest"]),
        Tests("scenarios-on-qemu", ["conformance"], without=ELSEWHERE, prefix="on_backend qemu", uses=["default-guest"],
              is_kvm_repeat=True),
        Tests("command", ["fleetbox-cli/*"], without=ELSEWHERE, uses=["default-guest", "compose", "ssh-clients", "nft", "make"],
              is_light=True),
        Tests("api", ["fleetbox/*"], without=["readme", "conformance", *ELSEWHERE], uses=["default-guest", "compose"],
              is_light=True),
        Tests("units", ["unit/*"], without=UNITS_WITH_GUESTS, uses=["cloud-init", "compose"], is_light=True),
        PYTEST,
        FAKE,
        DATAGRAMS,
        SCRIPTS,
    ]),
    Suite("journeys", "every main feature on real guests", part="journeys", minutes=30, in_ci=True, steps=[
        Tests("scripts", ["journeys"], without=IDLE_JOURNEYS + within("journeys", "a_fault_* over_* with_* like_docker"), ignored="all",
              prefix="with_plugin", uses=[*CI_GUESTS, "virtiofsd", "swtpm", "small-containers", "python-tools",
                                          "make", "ssh-clients", "compose", "build-tools"]),
        Tests("idle-guests", IDLE_JOURNEYS, ignored="all", uses=[*CI_GUESTS, "module-kit"], mostly_waits=True),
        Tests("scenarios", FEATURE_SCENARIOS, without=LONG, uses=CI_GUESTS),
        Tests("scenarios-on-qemu", FEATURE_SCENARIOS, without=LONG, prefix="on_backend qemu", uses=CI_GUESTS, is_kvm_repeat=True),
        Tests("faults", ["journeys::a_fault_*"], without=IDLE_JOURNEYS, ignored="all", uses=["default-guest", "other-kernel"]),
        Tests("features", FEATURES, without=LONG, uses=[*CI_GUESTS, "ssh-clients"]),
        Script("crash-cases", 'scripts/crash-cases "$fleetbox" combined i21 m01 m02 m06',
               uses=["small-guest"]),
        Tests("doctor", ["unit/commands::doctor::features"], ignored="all", uses=["small-guest"]),
        Script("team", "test_team", covers=["tallyd/*debian_12*", "tally-store/*"], uses=["default-guest"]),
        Tests("one-golden", ["fleetbox/attribute"], prefix="boots_once with_empty_state on_backend fake", is_light=True),
        Tests("sandbox", ["conformance"], prefix="with_empty_state on_backend fake", libtest='scripts/sandbox "$(library_tests)"',
              needs=["sandbox"]),
        # The kernel allows root nftables rules that it refuses in an ordinary user's namespace.
        Tests("user-network", ["unit/holder::net::linux::faults"], prefix="unshare --user --map-root-user", needs=["sandbox"],
              is_light=True),
    ]),
    Suite("hosts", "an SSH host and Kubernetes", part="remote", minutes=10, in_ci=True, needs=["root"], steps=[
        Tests("ssh-guests", ["journeys::over_ssh"], ignored="all",
              prefix="with_plugin over_ssh_with_cache", uses=["small-guest", "small-containers", "compose", "python-tools"]),
        Tests("pods", ["remote::over_kubernetes", "journeys::over_kubernetes"], without=POD_SETUPS, ignored="all",
              prefix="on_backend fake on_host kubernetes", needs=["micromamba"], uses=["small-guest"], is_light=True),
        Tests("ssh", [*SCENARIOS_FOR_ALL_HOSTS, "remote::over_ssh", "fault_test_load::with_*"], without=SSH_SETUPS, ignored="all",
              prefix="on_backend fake on_host ssh env FLEETBOX_HOST=ssh://lab,ssh://lab2", is_light=True),
        Tests("ssh-one-down", ["conformance"], without=LOCAL_SCENARIOS + SCENARIOS_FOR_ALL_HOSTS,
              prefix="on_backend fake on_host ssh env FLEETBOX_HOST=ssh://down,ssh://lab,ssh://lab2", is_light=True),
    ]),
    # An empty state directory has no image. The tests of the API would fetch one; all others download from local servers.
    Suite(QUICK, "all that needs no real guest", part="quick", minutes=15, steps=[
        SOURCES,
        TERMS,
        Script("rust", "check_code"),
        Tests("units", ["unit/*", "fleetbox-cli/*"], without=["like_local"], prefix="FLEETBOX_REQUIRE=fake with_empty_state",
              uses=["cloud-init", "compose", "make"], is_light=True),
        Tests("api", ["fleetbox/*", "tallyd/*", "like_local"], without=["conformance"],
              prefix="FLEETBOX_REQUIRE=fake FLEETBOX_OFFLINE=1 with_empty_state", is_light=True),
        FAKE,
        SERVED_FAKE,
        DATAGRAMS,
        PYTEST,
        SCRIPTS,
    ]),

    Suite("long", "more boots, long recipes, etcd", part="boots", minutes=60, steps=[
        Tests("tests", [*LONG, "etcd-raft/*", "journeys::with_a_replaced_image"], ignored="all",
              uses=[*GUESTS, "debian-12-etcd", "virtiofsd", "swtpm", "uefi", "ssh-clients"]),
    ]),
    Suite("switch", "clusters on the userspace switch", part="boots", minutes=10, steps=[
        Tests("tests", within("conformance", "clusters net_faults network"), without=SLOW, prefix="FLEETBOX_NETWORK=switch",
              uses=GUESTS),
    ]),
    Suite("serve", "all scenarios through fleetbox serve", part="boots", minutes=30, steps=[
        Tests("tests", ["conformance"], prefix="on_backend qemu served", uses=[*GUESTS, "swtpm"]),
    ]),
    Suite("qemus", "three versions of QEMU, and what the newest deprecates", part="boots", minutes=20, uses=GUESTS, steps=[
        Tests("host", ["hosts::qemu_*"], ignored="all"),
        Tests("trixie", ["hosts::qemu_*"], ignored="all", prefix="with_qemu trixie", needs=["x86-64"], uses=["qemu-trixie"]),
        Tests("sid", ["hosts::qemu_*"], ignored="all", prefix="with_qemu sid", needs=["x86-64"], uses=["qemu-sid"]),
        Tests("deprecations", ["journeys::with_no_deprecated_*"], ignored="all", prefix="with_qemu sid", needs=["x86-64"],
              uses=["qemu-sid", "swtpm", "virtiofsd", "uefi"]),
    ]),
    Suite("doctor", "doctor --boot --full", part="boots", minutes=15, steps=[
        Tests("tests", ["journeys::with_many_boots"], ignored="all", uses=["debian-12-small", "small-containers"]),
    ]),

    Suite("containers", "containers, Compose and Docker", part="images", minutes=40,
          uses=["debian-12-podman", "all-containers", "registry", "compose"], steps=[
        Tests("like-docker", ["journeys::like_docker"], ignored="all", prefix="with_plugin",
              uses=["small-guest", "python-tools"]),
        Tests("docker", ["journeys::with_docker"], ignored="all", prefix='PATH="$tools/compose-2/bin:$PATH" scripts/with-docker',
              needs=["root", "micromamba"], uses=["debian-12-small", "docker"]),
        Tests("tests", ["containers"], ignored="all", prefix='scripts/with-registry "$TEST_ARCHIVES"'),
        Script("pytest", "test_containers_in_pytest", uses=["python-tools"]),
        Script("page", 'with_command scripts/with-registry "$TEST_ARCHIVES" scripts/follow-tutorial "$scratch/page" docs/src/containers.md'),
    ]),
    Suite("crash-cases", "crash tests with known verdicts", part="images", minutes=30, steps=[
        Script("cases", 'scripts/crash-cases "$fleetbox" g h i m', uses=["debian-12-small"]),
    ]),
    Suite("crash-reference", "crash tests against syncs and real boots", part="images", minutes=60, steps=[
        Tests("tests", ["crash_reference"], ignored="all", uses=["debian-12-small"]),
    ]),
    Suite("crash-modes", "I/O errors, recovery, many findings", part="images", minutes=30, uses=["debian-12-small"], steps=[
        Script("cases", 'scripts/crash-cases "$fleetbox" j k l'),
        Tests("tests", ["crash_modes", "lost-writes/redis::failed_fsync"], ignored="all", prefix='REDIS_6_0="$tools/redis-6.0"',
              uses=["debian-12-stores", "redis-6.0"]),
    ]),
    Suite("fault-cases", "fault tests with known verdicts", part="images", minutes=100, steps=[
        Tests("tests", ["journeys::with_witnesses"], ignored="all", uses=[*CI_GUESTS, "small-containers", "compose"]),
        Tests("qemu", ["fault_backends"], ignored="all", prefix="on_backend qemu", uses=["default-guest"]),
    ]),
    Suite("etcd", "a whole fault test of etcd", part="images", minutes=50, steps=[
        Tests("tests", ["journeys::with_etcd"], ignored="all", uses=["debian-12-etcd"]),
    ]),
    Suite("porcupine", "the register checker against Porcupine", part="images", minutes=1, needs=["porcupine"], steps=[
        Tests("tests", ["unit/testing::search::check::register"], ignored="only"),
    ]),
    Suite("lost-writes", "lost writes of real programs", part="images", minutes=40, uses=["debian-12-stores"], steps=[
        Tests("tests", ["lost-writes/*", "crash"], without=["lost-writes/redis::failed_fsync", OLD_ETCD], ignored="all",
              prefix="NEXTEST_SUCCESS_OUTPUT=final", uses=[*GUESTS, "debian-13-redis"]),
        Tests("old-etcd", [OLD_ETCD], ignored="all", prefix='NEXTEST_SUCCESS_OUTPUT=final ETCD_3_4_16="$tools/etcd-3.4.16/bin/etcd"',
              needs=["micromamba"], uses=["etcd-3.4.16"]),
    ]),
    Suite("replicated", "published losses of replicated stores", part="images", minutes=30, steps=[
        Script("reproduce", "with_command examples/replicated-stores/reproduce"),
    ]),
    Suite("survey", "the storage survey, on the host", part="images", minutes=10, needs=["micromamba"], steps=[
        Script("reproduce", "test_survey"),
    ]),
    Suite("machines", "own kernels, firmware, RAID, Debian 13", part="images", minutes=40, needs=["x86-64"], uses=GUESTS, steps=[
        Tests("devices", ["additions", "firmware", "recipes"], ignored="only",
              uses=["debian-12-storage", "small-kernel", "virtiofsd", "swtpm", "boot-loaders"]),
        Tests("more", ["tallyd/*debian_13*", "combined", "user_path"], ignored="all", uses=["debian-13"]),
    ]),
    Suite("kernel", "modules, and a debug kernel's reports", part="images", minutes=40, needs=["x86-64"], steps=[
        Tests("modules", ["journeys::with_modules"], ignored="all", uses=["module-kit", "debian-12-tools"]),
        Tests("planted", ["journeys::with_debug_kernel"], ignored="all", uses=["small-guest", "debug-kernel"]),
        Script("headings", '"$xtask" kernel-reports "$TEST_DEBUG_KERNEL"', uses=["debug-kernel"]),
    ]),
    Suite("reconfigured", "changed guests in forks and reboots", part="images", minutes=30, steps=[
        Tests("cases", ["journeys::with_changes"], ignored="all", uses=GUESTS),
    ]),
    Suite("lockouts", "locked and hostile guests", part="images", minutes=20, steps=[
        Tests("cases", ["journeys::with_lockouts"], ignored="all", uses=["default-guest"]),
    ]),
    Suite("hardened", "a guest with FIPS and SELinux", part="images", minutes=15, steps=[
        Tests("tests", within("conformance", "hardened commands files"), without=SLOW, ignored="all",
              prefix="CONFORMANCE_IMAGE=hardened", uses=["hardened"]),
    ]),
    Suite("from-go", "net run, a disk of the Go fleetbox", part="images", minutes=10, steps=[
        Tests("tests", ["from_go", "real"], ignored="only", prefix='REDIS_IMAGE="$(image_path debian-12-stores)"',
              uses=["debian-12-small", "debian-12-stores", "redis-cli"]),
    ]),
    Suite("tutorials", "the tutorials, as they are printed", part="images", minutes=30, steps=[
        Script("pages", "test_tutorials", uses=[*GUESTS, "python-tools", "shellcheck"]),
    ]),
    Suite("recipes", "the book's recipes with packages", part="images", minutes=15, steps=[
        Script("guide", "test_guide --skip container:: --skip raft:: --skip upgrade::", uses=["debian-12-small", "debian-12-tools"]),
    ]),
    Suite("languages", "the wheel, Ansible, shell, Go and coverage", part="images", minutes=20, needs=["micromamba"], steps=[
        Script("wheel", "test_wheel", uses=[*GUESTS, "venv", "go", "ssh-clients"]),
        Tests("builds", ["setup_doubts::with_*"], ignored="all", prefix='PATH="$tools/go/go/bin:$tools/node/bin:$PATH"',
              uses=["go", "node", "make"]),
        Script("coverage", "test_team_with_coverage", uses=["default-guest"]),
    ]),

    Suite("fakes", "more cases on the fake backend", part="root", minutes=10, steps=[
        Tests("variations", FAKE_VARIATIONS, uses=["make"], is_light=True),
        SERVED_FAKE,
        Tests("desktop", ["conformance"], prefix="with_empty_state on_backend fake",
              libtest='scripts/sandbox --desktop "$(library_tests)"', needs=["sandbox"]),
        Tests("throughput", ["unit/holder::net::linux::faults::tests::throughput"], ignored="all", prefix="NEXTEST_SUCCESS_OUTPUT=final",
              needs=["root"]),
    ]),
    Suite("stand-ins", "guests like other distributions", part="root", minutes=30, needs=["sudo", "x86-64"], steps=[
        Tests("runner", ["journeys::with_an_older_c_library_*"], ignored="all", uses=["debian-11"]),
        Tests("tests", ["stand_ins"], ignored="all", prefix="FLEETBOX_STRICT=1",
              uses=["debian-11", "debian-sid", "fedora-like", "ubuntu-like", "uefi"]),
    ]),
    Suite("reference", "guests against plain QEMU and cloud-init", part="root", minutes=40, needs=["sudo", "x86-64"], steps=[
        Script(image, f"with_command python3 crates/fleetbox-cli/tests/reference/compare.py {image}", uses=[image, "uefi"])
        for image in ("debian-12", "debian-13-like", "ubuntu-like", "fedora-like")
    ]),
    Suite("podmans", "containers on podman 3 and 5", part="root", minutes=15, needs=["sudo", "x86-64"], steps=[
        Tests("tests", ["journeys::with_other_podman"], ignored="all", uses=["debian-11", "debian-13-podman", "small-containers", "compose"]),
    ]),
    Suite("ubuntu", "Ubuntu 24.04 as the host", part="root", minutes=10, needs=["sudo", "x86-64"], steps=[
        Script("quickstart", "test_ubuntu_host"),
    ]),
    Suite("container", "all scenarios without root or namespaces", part="root", minutes=30, needs=["sandbox"], steps=[
        Tests("tests", ["conformance"], libtest='scripts/sandbox "$(library_tests)"', uses=["debian-12", "debian-12-small", "swtpm"]),
    ]),
    Suite("desktop", "all scenarios as an ordinary user", part="root", minutes=30, needs=["sandbox"], steps=[
        Tests("tests", ["conformance"], libtest='scripts/sandbox --desktop "$(library_tests)"',
              uses=["debian-12", "debian-12-small", "swtpm"]),
    ]),
    Suite("fresh", "installation and first use", part="root", minutes=40, needs=["root", "x86-64"], steps=[
        *(Tests(image, within("user_path", "a_stock_system_* slow repeated_saves_*"), ignored="all",
                prefix=f"with_stand_in {image} with_default_egress", uses=[f"{image}-stand-in"])
          for image in ("debian-12", "debian-13")),
        Script("crates", "scripts/user-path crates"),
        Script("project", "FLEETBOX_EGRESS= scripts/user-path project", uses=["debian-12-stand-in"]),
        Script("commands", "scripts/user-path commands", uses=["debian-12-stand-in"]),
    ]),

    Suite("host-setups", "unusual pods and SSH hosts", part="kubernetes", minutes=15, steps=[
        Tests("trust", ["remote::trust"], ignored="only", uses=["debian-12-small"]),
        Tests("ssh", SSH_SETUPS, ignored="all", prefix="with_release 34a6117 on_backend fake on_host ssh",
              needs=["root", "history"]),
        Tests("pods", POD_SETUPS, ignored="all", prefix="with_release 34a6117 on_backend fake on_host kubernetes",
              needs=["root", "history", "micromamba"]),
        Tests("scenarios", ["conformance"], without=LOCAL_SCENARIOS, prefix="on_backend fake on_host kubernetes",
              needs=["root", "micromamba"]),
    ]),
    Suite("host-guests", "more real guests on remote hosts", part="kubernetes", minutes=40, needs=["root"], steps=[
        Tests(host, ["readme", *within("conformance", "boots clusters net_faults snapshots"), "additions::*_kept_for_the_debugger"],
              without=SLOW, prefix=f"on_host_with_image {host}", needs=needs, uses=["debian-12-small"])
        for host, needs in {"ssh": [], "kubernetes": ["micromamba"]}.items()
    ]),

    Suite("arm", "aarch64 guests and hosts", part="cross", minutes=30, steps=[
        Tests("guests", ["arm"], ignored="only", prefix='like_a_mac "$PWD/scripts/emulated-vz"', uses=["debian-12-arm"]),
        Script("hosts", '"$xtask" check-arm', needs=["arm64-libc"], uses=["cross-linker"]),
    ]),
    Suite("macos", "the link for macOS", part="cross", minutes=10, steps=[
        Script("link", '"$xtask" check-macos --link-only aarch64-apple-darwin', uses=["cross-linker"]),
    ]),
    Suite("macs", "lints and signatures for macOS", part="cross", minutes=30, steps=[
        Script("sign", '"$xtask" check-macos aarch64-apple-darwin x86_64-apple-darwin', uses=["macos-tools"]),
    ]),
    Suite("vz", "all scenarios on a stand-in for vz", part="cross", minutes=30, steps=[
        Tests("no-flush", ["conformance"], prefix="on_vz no-flush", uses=GUESTS),
    ]),
    Suite("vz-modes", "other habits that vz may have", part="cross", minutes=30, uses=GUESTS, steps=[
        Tests("fua-stops", ["conformance::boots"], prefix="on_vz fua.stops"),
        Tests("no-save", [REFUSED_SAVE, "user_path::a_lean_guest_boots"], ignored="all", prefix="on_vz no-save"),
        Tests("no-restore", [REFUSED_SAVE], ignored="all", prefix="on_vz no-restore"),
    ]),

    Suite("nested", "both VMMs on KVM, in an emulated VM", part="kvm", minutes=130, needs=["cloud-hypervisor", "x86-64"],
          uses=["debian-12", "qemu-sid"], steps=[
        Tests("units", ["unit/holder::backend::cloud_hypervisor"], libtest="nested --units --root --"),
        Tests("cloud-hypervisor",
              [*FIRST_USE, *within("user_path", "slow a_panic_* a_fork_of_the_twentieth_*"), "conformance::machine::slow::a_balloon_*",
               "fault_backends"],
              ignored="all", libtest="nested --backend cloud-hypervisor --"),
        Tests("qemu", [*FIRST_USE, *within("user_path", "a_cloud_hypervisor_that_fails_* the_crash_test_*")],
              ignored="all", libtest="nested --backend qemu --root --"),
        # With --share, the runner fails rather than copies.
        Script("runner", "nested --cli --backend cloud-hypervisor -- runner --cpus 1 --memory 1G --share load load/fleetbox --version"),
        Tests("qemu-8.2", FIRST_USE, ignored="all", libtest='nested --backend qemu --qemu "$tools/qemu-8.2" --', needs=["qemu-8.2"]),
    ]),
    Suite("releases", "real VMs that each release has made", part="history", minutes=60, needs=["history"], steps=[
        *(Script(release, f"test_release {release}", uses=["debian-12-small"]) for release in RELEASES),
        Tests("reports", ["releases::with_a_guest_*"], ignored="only", uses=["debian-12"]),
    ]),
    Suite("campaign", "200 callers, and random kills", part="hours", minutes=40, steps=[
        Tests("callers", ["remote::two_hundred_callers_spread_over_twenty_engines"], ignored="all"),
        Script("kills", '"$xtask" campaign', uses=GUESTS),
    ]),
    Suite("fuzz", "each fuzz target for five minutes", part="hours", minutes=110, steps=[
        Script("targets", '"$xtask" fuzz --minutes 5'),
    ]),
]  # fmt: skip

CHILDREN = [
    "device_servers::with_a_broken_swtpm",
    "fake::seven_hundred_connections",
    "health::fills_its_disk",
    "input::tells_its_policies",
    "kill::victim",
    *within("looking", "collects_profiles stops_and_fails waits_for_its_setup"),
    *within("setups", "many_tests reads_by_itself"),
    *within("testing", "crashes_and_fails_later fails_and_is_kept stands_still wants_an_image"),
    "user_path::with_another_vmm",
    "unit/disk::kernel::tests::hostile_images_are_read_within_a_bound",
    "unit/sys::linux::cgroup::tests::tell",
]

TABLE = Table(
    SUITES,
    needs=NEEDS,
    images=IMAGES,
    tools=TOOLS,
    aliases={"slow": "long", "likenesses": "stand-ins", "crash": "journeys"},
    children=CHILDREN,
    prepare="prepare",
)
